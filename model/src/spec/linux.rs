//! Names of Linux's signals, capabilities, resource limits and namespaced sysctls, as Docker accepts them.

/// From 1 on, asm-generic/signal.h.
const SIGNALS: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP TSTP \
    TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";
/// The C library keeps 32 and 33 for itself, signal(7).
const RTMIN: u8 = 34;
const RTMAX: u8 = 64;

/// From 0 on, linux/capability.h.
const CAPABILITIES: &str = "CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP LINUX_IMMUTABLE \
    NET_BIND_SERVICE NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE SYS_RAWIO SYS_CHROOT SYS_PTRACE \
    SYS_PACCT SYS_ADMIN SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG MKNOD LEASE AUDIT_WRITE AUDIT_CONTROL \
    SETFCAP MAC_OVERRIDE MAC_ADMIN SYSLOG WAKE_ALARM BLOCK_SUSPEND AUDIT_READ PERFMON BPF CHECKPOINT_RESTORE";

/// From 0 on, asm-generic/resource.h.
pub const ULIMITS: &str =
    "cpu fsize data stack core rss nproc nofile memlock as locks sigpending msgqueue nice rtprio rttime";

/// The keys below `kernel.` that belong to an IPC namespace, ipc_namespaces(7).
const IPC_SYSCTLS: &str = "msgmax msgmnb msgmni sem shmall shmmax shmmni shm_rmid_forced";

fn position(names: &str, name: &str) -> Option<u8> {
    names.split(' ').position(|n| n == name)?.try_into().ok()
}

/// Reads `SIGQUIT`, `quit`, `3` or `SIGRTMIN+3`.
pub fn signal_number(text: &str) -> Option<u8> {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let real_time = match name.split_at_checked(5) {
        Some(("RTMIN", "")) => RTMIN,
        Some(("RTMAX", "")) => RTMAX,
        Some(("RTMIN", offset)) => RTMIN.checked_add(offset.strip_prefix('+')?.parse().ok()?)?,
        Some(("RTMAX", offset)) => RTMAX.checked_sub(offset.strip_prefix('-')?.parse().ok()?)?,
        _ => {
            let number = text.parse().ok().filter(|n| (1..=RTMAX).contains(n));
            return number.or(position(SIGNALS, name).map(|at| at + 1));
        }
    };
    (RTMIN..=RTMAX).contains(&real_time).then_some(real_time)
}

/// The usual spelling: `net_admin` becomes `CAP_NET_ADMIN`, and `all` becomes `ALL`.
pub fn capability_name(text: &str) -> String {
    match text.to_ascii_uppercase() {
        name if name == "ALL" || name.starts_with("CAP_") => name,
        name => format!("CAP_{name}"),
    }
}

/// `ALL` has no number.
pub fn capability_number(text: &str) -> Option<u8> {
    position(CAPABILITIES, capability_name(text).strip_prefix("CAP_")?)
}

pub fn ulimit_number(name: &str) -> Option<u8> {
    position(ULIMITS, name)
}

/// A kind of namespace that has sysctls of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Namespace {
    Network,
    Ipc,
    Uts,
}

/// Returns `None` for a key that is malformed or would change the whole host.
pub fn sysctl_namespace(key: &str) -> Option<Namespace> {
    let word = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_alphanumeric() || b"_-".contains(&b));
    match key.split_once('.').filter(|_| key.split('.').all(word))? {
        ("net", _) => Some(Namespace::Network),
        ("fs", rest) if rest.starts_with("mqueue.") => Some(Namespace::Ipc),
        ("kernel", "domainname") => Some(Namespace::Uts),
        ("kernel", rest) => position(IPC_SYSCTLS, rest).map(|_| Namespace::Ipc),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_have_the_kernels_numbers() {
        let signals = ["SIGQUIT", "term", "9", "SIGSYS", "SIGRTMIN+3", "RTMAX-1"];
        assert_eq!(signals.map(signal_number), [3, 15, 9, 31, 37, 63].map(Some));
        assert_eq!(["", "0", "65", "SIG9", "RTMIN+31"].map(signal_number), [None; 5]);
        let capabilities = ["chown", "CAP_SYS_ADMIN", "CHECKPOINT_RESTORE"];
        assert_eq!(capabilities.map(capability_number), [0, 21, 40].map(Some));
        assert_eq!(["nofile", "rttime"].map(ulimit_number), [7, 15].map(Some));
    }
}
