//! Passes on the optimization level, which only a build script is told.

fn main() -> Result<(), std::env::VarError> {
    println!("cargo::rerun-if-changed=src/build.rs");
    println!("cargo::rustc-env=TRIPOD_OPT_LEVEL={}", std::env::var("OPT_LEVEL")?);
    Ok(())
}
