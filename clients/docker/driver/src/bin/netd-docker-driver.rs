//! The entry point of `netd-docker-driver`. The code is in the library, so that the package `netd-all` can
//! install it too.

fn main() -> anyhow::Result<()> {
    netd_docker_driver::main()
}
