//! Tests the output of `tripod center render`: the install script against a fake systemctl, and the
//! units with `systemd-analyze`.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use tripod_test_support::binary::repository;

/// Installs into private tmpfs mounts, with a fake systemctl that records its calls. The first
/// start must not block; later ones must wait until the member serves.
const INSTALL_TEST_SCRIPT: &str = r#"
mkdir upper work && mount -t overlay overlay -o "lowerdir=/etc,upperdir=$PWD/upper,workdir=$PWD/work" /etc || exit 9
mkdir -p /etc/systemd/system /etc/tripod
for dir in /usr/local/bin /var/lib /run /etc/systemd/system /etc/tripod; do mount -t tmpfs none $dir; done
cat > /usr/local/bin/systemctl <<'END'
#!/bin/sh
echo "$*" >> /var/lib/calls
[ "$*" != "restart tripod" ] || exit ${FAILS:-0}
[ "$1" != show ] || echo StatusText=${STATUS:-serving}
END
printf '#!/bin/sh\nlimit=${LIMIT:-$1}; shift; exec /usr/bin/timeout $limit "$@"\n' > /usr/local/bin/timeout
chmod +x /usr/local/bin/*
PATH=/usr/local/bin:/usr/sbin:/usr/bin
install() { : > /var/lib/calls; sh deploy/p1/install.sh "$@"; }
called() { grep -qx "$1" /var/lib/calls; }
install && exit 1   # the binary is missing
touch deploy/p1/tripod
install && called 'restart tripod' && ! called 'show .*' || exit 2
mkdir -p /var/lib/tripod/data/member
install && called 'restart tripod' && called 'show .*' || exit 3
FAILS=1 sh deploy/p1/install.sh && exit 14
STATUS=waiting LIMIT=1 sh deploy/p1/install.sh && exit 4
install --reload && called 'reload tripod' && ! called 'restart .*' || exit 5
with_backups() { sed -i "s|^backups=.*|backups=$1|" deploy/p1/install.sh; install; }
with_backups /tmp/backups && exit 10
with_backups /usr && exit 11
with_backups /var/lib/backups && [ "$(stat -c %U:%a /var/lib/backups)" = tripod:700 ] || exit 12
chown root: /var/lib/backups && echo Type=notify > /etc/systemd/system/tripod.service
install && [ "$(stat -c %U /var/lib/backups)" = tripod ] || exit 13
# The keys are installed apart from the data, and an unrelated key file does not replace them.
cmp deploy/encryption.keys /etc/tripod/encryption.keys && test -L /var/lib/tripod/encryption.keys || exit 6
echo '0123456789abcdef other' > deploy/p1/encryption.keys
install && exit 7
cmp deploy/encryption.keys /var/lib/tripod/encryption.keys || exit 8
test -e /var/lib/tripod/tripod.yaml && test -e /etc/systemd/system/tripod.service
"#;

/// systemd must accept each machine's units.
#[test]
fn rendered_files_install() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let run = |binary: &str, args: &[&str]| -> Result<String> {
        let output = Command::new(binary).args(args).current_dir(dir.path()).output()?;
        let printed = [output.stdout, output.stderr].concat();
        let printed = String::from_utf8_lossy(&printed).into_owned();
        ensure!(output.status.success(), "{binary} {args:?}: {}: {printed}", output.status);
        Ok(printed)
    };
    let manifest = fs::read_to_string(repository().join("examples/three-center/city.yaml"))?;
    fs::write(dir.path().join("city.yaml"), manifest + "kubernetes: true\n")?;
    let printed =
        run(env!("CARGO_BIN_EXE_tripod"), &["center", "render", "city.yaml", "--out", "deploy"])?;
    ensure!(printed.contains("ssh 10.81.3.1 sh tripod-r1/install.sh"), "{printed}");
    run("unshare", &["--mount", "sh", "-c", INSTALL_TEST_SCRIPT])?;
    for member in ["p1", "r3"] {
        for unit in ["tripod.service", "tripod-node.service"] {
            // systemd-analyze checks that the binary exists, and it is not installed here.
            let text = fs::read_to_string(dir.path().join(format!("deploy/{member}/{unit}")))?;
            let text =
                text.replace("Start=tripod ", concat!("Start=", env!("CARGO_BIN_EXE_tripod"), " "));
            fs::write(dir.path().join(unit), text)?;
            let printed = run("systemd-analyze", &["verify", &format!("./{unit}")])?;
            ensure!(!printed.contains(&format!("{unit}:")), "{printed}");
        }
    }
    Ok(())
}
