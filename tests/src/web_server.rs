//! A plain web server for files.

use std::time::Duration;

use lab::Host;

/// Serves the directory `site` in the host's folder on port 8000. The directory may appear or change later.
pub fn serve_site(host: &Host) -> anyhow::Result<()> {
    let site = host.folder().join("site").display().to_string();
    let mut server = host.spawn("site", &["python3", "-um", "http.server", "--directory", &site, "8000"])?;
    server.line("Serving HTTP", Duration::from_secs(60))?;
    host.keep(server)
}
