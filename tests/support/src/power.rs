//! File systems that simulate power loss by discarding unsynced data. `kill -9` cannot do this,
//! because the kernel still flushes the page cache.

use std::{
    fs::File,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, bail};

/// Size of the sparse image file.
const IMAGE_BYTES: &str = "1G";

/// A loop-mounted file system, unmounted and removed on drop.
#[derive(Debug)]
pub struct LoopDisk {
    image: PathBuf,
    mount: PathBuf,
}

impl LoopDisk {
    /// Creates a file system of type `kind` (`xfs`, `ext4`) and mounts it at the new directory
    /// `mount`.
    pub fn create(kind: &str, mount: &Path) -> Result<Self> {
        let disk = Self { image: mount.with_extension("image"), mount: mount.to_owned() };
        std::fs::create_dir_all(mount)?;
        run(Command::new("truncate").args(["-s", IMAGE_BYTES]).arg(&disk.image))?;
        run(Command::new(format!("mkfs.{kind}")).arg("-q").arg(&disk.image))?;
        disk.mount()?;
        Ok(disk)
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Simulates power loss. All I/O fails until [`Self::power_on`].
    pub fn power_off(&self) -> Result<()> {
        run(Command::new("xfs_io").args(["-x", "-c", "shutdown"]).arg(&self.mount))
    }

    /// Remounts the file system with only its synced data. It must no longer be in use.
    pub fn power_on(&self) -> Result<()> {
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

impl Drop for LoopDisk {
    fn drop(&mut self) {
        // Errors mean the disk was already removed.
        let _lock = lock_loop_devices();
        drop(Command::new("umount").arg("-l").arg(&self.mount).status());
        drop(std::fs::remove_file(&self.image));
    }
}

/// Serializes loop device setup and teardown, because concurrent tests could otherwise get the same
/// device.
fn lock_loop_devices() -> Result<File> {
    let file = File::create(std::env::temp_dir().join("tripod-loop-devices.lock"))?;
    file.lock()?;
    Ok(file)
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output();
    let output = output.with_context(|| format!("{command:?}: run scripts/setup.sh"))?;
    if !output.status.success() {
        bail!("{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}
