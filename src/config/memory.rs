//! The memory limit of a member, and its default.

use std::{fs, path::Path};

use rustix::process::{Resource, getrlimit};

use super::Config;

/// The lowest limit that can be set or detected.
pub(crate) const MEMORY_LIMIT_BYTES_MIN: u64 = 256 << 20;

impl Config {
    /// Returns `memory_limit_bytes`, or else the lowest limit of the machine, of this process's
    /// cgroups and of its data segment. That reads `/proc` and `/sys`; without them there is no limit.
    #[must_use]
    pub fn memory_limit(&self) -> u64 {
        if self.memory_limit_bytes > 0 {
            return self.memory_limit_bytes;
        }
        let system = system_limit(|path| fs::read_to_string(path).ok());
        let limits = [system, getrlimit(Resource::Data).current];
        limits.into_iter().flatten().min().unwrap_or(u64::MAX).max(MEMORY_LIMIT_BYTES_MIN)
    }

    /// Returns the memory limit divided by `divisor`, in bytes.
    pub(crate) fn memory_share(&self, divisor: u64) -> usize {
        usize::try_from(self.memory_limit() / divisor).unwrap_or(usize::MAX)
    }
}

/// A container may show its own cgroup as the root, so every ancestor is tried.
fn system_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let meminfo = read(Path::new("/proc/meminfo")).unwrap_or_default();
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"));
    let machine = total.and_then(|kib| kib.trim().parse::<u64>().ok()).map(|kib| kib << 10);
    let cgroups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let limits = cgroups.lines().filter_map(|line| {
        let (root, files, path): (_, &[&str], _) = match line.split_once(':')?.1.split_once(':')? {
            ("", path) => ("/sys/fs/cgroup", &["memory.max", "memory.high"], path),
            ("memory", path) => ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"], path),
            _ => return None,
        };
        let dirs = Path::new(path.trim_start_matches('/')).ancestors();
        let paths =
            dirs.flat_map(|dir| files.iter().map(move |file| Path::new(root).join(dir).join(file)));
        paths.filter_map(|path| read(&path)?.trim().parse().ok()).min()
    });
    limits.chain(machine).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_is_the_lowest_limit_of_the_machine_and_the_cgroups() {
        let limit = |cgroups: &str| {
            let files = [
                ("/proc/meminfo", "MemTotal:    8 kB\nMemFree:    1 kB\n"),
                ("/proc/self/cgroup", cgroups),
                ("/sys/fs/cgroup/a/b/memory.max", "max\n"),
                ("/sys/fs/cgroup/a/memory.max", "4000\n"),
                ("/sys/fs/cgroup/a/c/memory.high", "2000\n"),
                ("/sys/fs/cgroup/large/memory.max", "9000\n"),
                ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "3000\n"),
            ];
            system_limit(|path| Some(files.iter().find(|it| Path::new(it.0) == path)?.1.to_owned()))
        };
        assert_eq!(limit("0::/a/b\n"), Some(4000));
        assert_eq!(limit("0::/a/c\n"), Some(2000));
        assert_eq!(limit("0::/large\n"), Some(8192));
        assert_eq!(limit("5:cpu:/a\n4:memory:/docker/1\n0::/\n"), Some(3000));
        assert_eq!(system_limit(|_| None), None);
    }
}
