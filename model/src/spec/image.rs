//! Parts of an image reference, `[REGISTRY/]NAME[:TAG][@DIGEST]`.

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
