//! Compiles the .proto files with protox: no system protoc is needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    tonic_prost_build::configure().compile_fds(protox::compile(["csi.proto", "registration.proto"], ["src"])?)?;
    println!("cargo:rerun-if-changed=src");
    Ok(())
}
