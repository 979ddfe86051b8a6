//! Validates `examples/chart` against kube-apiserver, and the archive of `scripts/image.sh`.

use std::{fs, process::Command, time::Duration};

use anyhow::Result;
use tripod_test_support::{
    binary::{ServerBinary, repository, tool_path, tripod},
    process::run_with_timeout,
};

const TIMEOUT: Duration = Duration::from_secs(600);

#[test]
fn manifests_are_valid_and_restricted() -> Result<()> {
    let mut command = Command::new(repository().join("tests/compat/kubernetes-diff/pair.sh"));
    command.arg(ServerBinary::reference()?.path);
    command.arg(tool_path("kube-apiserver/bin/kube-apiserver")?).arg(tripod());
    // This environment has PyYAML.
    command.arg(tool_path("kubernetes-37/bin/python")?);
    command.arg(repository().join("tests/compat/chart.py"));
    command.arg(tool_path("helm/bin/helm")?).arg(tool_path("kubectl/bin/kubectl")?);
    eprint!("{}", run_with_timeout(command.env("BASE_PORT", "12870"), TIMEOUT)?);
    Ok(())
}

/// The system tier runs an image. This one has a small binary, marked as one for AArch64.
#[test]
fn image_is_reproducible_and_follows_its_inputs() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let sh = |script: &str| {
        let mut command = Command::new("bash");
        command.args(["-euo", "pipefail", "-c", script]).current_dir(dir.path());
        command.env("IMAGE", repository().join("scripts/image.sh")).env("NOTICES", "NOTICES.txt");
        run_with_timeout(command.env("SOURCE_DATE_EPOCH", "86400"), TIMEOUT)
    };
    let mut binary = fs::read("/bin/busybox")?;
    binary[18..20].copy_from_slice(&[0xb7, 0]);
    fs::write(dir.path().join("binary"), binary)?;
    sh(r#"echo text >NOTICES.txt; "$IMAGE" binary a.tar
          touch -d 2001-01-01 binary NOTICES.txt; umask 077; "$IMAGE" binary b.tar; cmp a.tar b.tar"#)?;
    assert!(sh(r#""$IMAGE" NOTICES.txt c.tar"#).is_err());
    let contents = sh(
        r#"tar -xf a.tar; blob() { echo blobs/sha256/$(jq -r "$1.digest" "$2" | cut -d: -f2); }
        manifest=$(blob '.manifests[0]' index.json)
        cat index.json "$(blob .config "$manifest")"; tar --utc -tvf "$(blob '.layers[0]' "$manifest")""#,
    )?;
    for part in [
        concat!("\"localhost/tripod:", env!("CARGO_PKG_VERSION"), "\""),
        r#""created":"1970-01-02T00:00:00Z","architecture":"arm64""#,
        r#""User":"65532:65532""#,
        "1970-01-02 00:00 ./usr/bin/etcdutl -> tripod",
        "./usr/share/doc/tripod/LICENSE-MIT",
        "./usr/share/doc/tripod/NOTICES.txt",
    ] {
        assert!(contents.contains(part), "{part} is not in {contents}");
    }
    Ok(())
}
