//! Keeps a statically linked glibc from loading the host's NSS modules.
//!
//! Such a module brings a second C library into the process. With `passwd: files systemd` in nsswitch.conf(5), the
//! lookup of an unknown user then ends in a segmentation fault.

#[cfg(target_env = "gnu")]
unsafe extern "C" {
    /// Declared in glibc's `<nss.h>`. Overrides a line of nsswitch.conf(5) for this process.
    fn __nss_configure_lookup(database: *const libc::c_char, services: *const libc::c_char) -> libc::c_int;
}

/// Limits a static program to the services that glibc contains since 2.34. Call it before there are threads.
pub fn avoid_modules_if_static() {
    #[cfg(target_env = "gnu")]
    if cfg!(target_feature = "crt-static") {
        for (database, services) in [
            (c"passwd", c"files"),
            (c"group", c"files"),
            (c"initgroups", c"files"),
            (c"hosts", c"files dns"),
        ] {
            // SAFETY: both strings are static and end in NUL. The call only reads them.
            unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
        }
    }
}
