//! Builds the archive and the Debian package from the test binary, and installs them with the
//! commands of the upgrade runbook.

use std::{fs, os::unix::fs::symlink};

use anyhow::Result;
use tripod_test_support::{binary::repository, process::require_root, runbook::Runbook};

const TRIPOD: &str = env!("CARGO_BIN_EXE_tripod");

#[test]
fn package_and_archive_install_upgrade_and_keep_data() -> Result<()> {
    require_root()?;
    let dir = tempfile::tempdir()?;
    symlink(repository().join("scripts"), dir.path().join("scripts"))?;
    let manifest = fs::read_to_string(repository().join("examples/three-center/city.yaml"))?;
    fs::write(dir.path().join("city.yaml"), manifest + "kubernetes: true\n")?;
    let mut runbook = Runbook::open("upgrade", TRIPOD, dir.path())?;
    runbook.replace("package.sh", format!("package.sh --binary {TRIPOD} --compression 0"));
    runbook.run("scripts/package.sh")?;
    runbook.run("cd dist && sha256sum")?;
    runbook.run("tripod center render")?;
    let (package, archive) = (runbook.find("dpkg --install")?, runbook.find("tar -xzf")?);
    runbook.set("INSTALL_PACKAGE", package).set("INSTALL_ARCHIVE", archive);
    let script = repository().join("tests/system/package.sh");
    runbook.sh(&format!("unshare --mount bash {}", script.display())).map(drop)
}
