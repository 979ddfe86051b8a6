//! File systems whose power can be cut: whatever was not synced is gone, as after a real power cut.
//! A `kill -9` cannot show that, since the kernel still writes what it was handed.

use std::{
    fs::File,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, bail, ensure};

/// Size of an image; only what is written takes space.
const IMAGE_BYTES: &str = "1G";

/// A file system in a file, mounted below a folder; unmounted and removed when dropped.
#[derive(Debug)]
pub(crate) struct PowerDisk {
    image: PathBuf,
    mount: PathBuf,
}

impl PowerDisk {
    /// Makes and mounts one of `kind` (`xfs`, `ext4`) at the new folder `mount`.
    pub(crate) fn create(kind: &str, mount: &Path) -> Result<Self> {
        let disk = Self { image: mount.with_extension("image"), mount: mount.to_owned() };
        std::fs::create_dir_all(mount)?;
        run(Command::new("truncate").args(["-s", IMAGE_BYTES]).arg(&disk.image))?;
        run(Command::new(format!("mkfs.{kind}")).arg("-q").arg(&disk.image))?;
        disk.mount()?;
        Ok(disk)
    }

    /// Where it is mounted.
    pub(crate) fn path(&self) -> &Path {
        &self.mount
    }

    /// Cuts the power. Everything fails until [`PowerDisk::power_on`].
    pub(crate) fn power_off(&self) -> Result<()> {
        run(Command::new("xfs_io").args(["-x", "-c", "shutdown"]).arg(&self.mount))
    }

    /// Mounts what was on disk. Nobody may use the file system any more.
    pub(crate) fn power_on(&self) -> Result<()> {
        let lock = lock_loop_devices()?;
        run(Command::new("umount").arg(&self.mount))?;
        drop(lock);
        self.mount()
    }

    fn mount(&self) -> Result<()> {
        let _lock = lock_loop_devices()?;
        run(Command::new("mount").args(["-o", "loop"]).arg(&self.image).arg(&self.mount))
    }
}

impl Drop for PowerDisk {
    fn drop(&mut self) {
        // Errors mean that it is gone already.
        let _lock = lock_loop_devices();
        drop(Command::new("umount").arg("-l").arg(&self.mount).status());
        drop(std::fs::remove_file(&self.image));
    }
}

/// Held while loop devices are taken or given back: two tests that do so at once can get the same one.
fn lock_loop_devices() -> Result<File> {
    let file = File::create(std::env::temp_dir().join("tripod-loop-devices.lock"))?;
    file.lock()?;
    Ok(file)
}

/// Whether this run may do without: only for a user who is not root, and never in CI.
pub(crate) fn skip_without_root(feature: &str) -> Result<bool> {
    if rustix::process::geteuid().is_root() {
        return Ok(false);
    }
    ensure!(std::env::var_os("CI").is_none(), "{feature} needs root");
    eprintln!("{feature}: SKIPPED, it needs root");
    Ok(true)
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output();
    let output = output.with_context(|| format!("{command:?}: run scripts/setup.sh"))?;
    if !output.status.success() {
        bail!("{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}
