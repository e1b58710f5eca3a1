//! Whether this host can run an image, judged by the platform that the image declares.

use anyhow::ensure;

/// Translates the names of Rust, the kernel and the distributions.
fn oci_name(architecture: &str) -> &str {
    match architecture {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" | "i386" | "i586" | "i686" => "386",
        "armel" | "armhf" | "armv6l" | "armv7" | "armv7l" => "arm",
        "powerpc64" | "ppc64el" => "ppc64le",
        "loongarch64" => "loong64",
        other => other,
    }
}

/// This host's architecture, as OCI names it.
pub fn host_architecture() -> &'static str {
    oci_name(std::env::consts::ARCH)
}

/// Refuses an image for another platform. An empty string means that the image does not say.
pub fn check(os: &str, architecture: &str) -> anyhow::Result<()> {
    ensure!(matches!(os, "" | "linux"), "it is an image for {os:?}; use one for Linux");
    let (host, image) = (host_architecture(), oci_name(architecture));
    ensure!(
        host == image || matches!((host, image), (_, "") | ("amd64", "386") | ("arm64", "arm")),
        "it is an image for the architecture {architecture:?}; use one for {host}, or import it on a matching host"
    );
    Ok(())
}
