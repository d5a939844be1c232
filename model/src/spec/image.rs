//! Parts of an image reference, `[REGISTRY/]NAME[:TAG][@DIGEST]`, and an image's platforms.

use std::collections::BTreeSet;

/// The registry of images that name none.
pub const DOCKER_HUB: &str = "docker.io";

/// The reference as people read it.
pub fn without_digest(image: &str) -> &str {
    image.split_once('@').map_or(image, |(tagged, _)| tagged)
}

/// The host and port of an image's registry.
pub fn registry(image: &str) -> &str {
    match image.split_once('/') {
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => server(host),
        _ => DOCKER_HUB,
    }
}

/// The registry that an address in Docker's credentials stands for.
pub fn server(address: &str) -> &str {
    let address = address.split_once("://").map_or(address, |(_, rest)| rest);
    match address.split_once('/').map_or(address, |(host, _)| host) {
        "index.docker.io" | "registry-1.docker.io" => DOCKER_HUB,
        host => host,
    }
}

/// `OS/ARCHITECTURE`. Returns `None` for the entry that registries list for an image's attestations.
pub fn platform(os: &str, architecture: &str) -> Option<String> {
    (architecture != "unknown").then(|| format!("{os}/{architecture}"))
}

/// Whether a machine runs an image with these platforms. An empty set or part matches any.
pub fn runs_on(platforms: &BTreeSet<String>, os: &str, architecture: &str) -> bool {
    let fits = |platform: &String| {
        let (wanted_os, wanted) = platform.split_once('/').unwrap_or_default();
        (wanted_os.is_empty() || wanted_os == os)
            && (wanted.is_empty() || kernel_architecture(wanted) == kernel_architecture(architecture))
    };
    platforms.is_empty() || platforms.iter().any(fits)
}

/// Maps the architecture names of images to the kernel's.
pub fn kernel_architecture(name: &str) -> &str {
    match name {
        "amd64" => "x86_64",
        "arm64" => "aarch64",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_and_its_credentials_name_the_same_registry() {
        for (image, address) in [
            ("nginx:1.27", "https://index.docker.io/v1/"),
            ("team/web", "docker.io"),
            ("localhost/web", "localhost"),
            ("host:5000/team/web:1", "http://host:5000"),
        ] {
            assert_eq!(registry(image), server(address));
        }
    }
}
