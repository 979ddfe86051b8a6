//! The cgroup of a pod, which exists only to hold its PID limit, and the statistics of a container's
//! cgroups, which the runtime creates.
//!
//! Source: the kernel's `Documentation/admin-guide/cgroup-v1/` and `cgroup-v2.rst`.

use std::{
    collections::BTreeMap,
    fs, io,
    num::NonZeroU32,
    path::{Path, PathBuf},
};

const ROOT: &str = "/sys/fs/cgroup";
/// Not `kubepods`, in which a kubelet on the same machine would delete what it does not know.
const PARENT: &str = "tripod-pods";
/// The slices of pods are `PREFIX-UID.slice`.
const SLICE_PREFIX: &str = "kubepods-tripod";

fn is_v2() -> bool {
    Path::new(ROOT).join("cgroup.controllers").exists()
}

fn hierarchy(controller: &str) -> PathBuf {
    if is_v2() { ROOT.into() } else { Path::new(ROOT).join(controller) }
}

/// Creates or updates the cgroup of a pod. Returns its path within a hierarchy.
///
/// # Errors
/// Fails if the `pids` controller is not available.
pub(crate) fn limit_pids(uid: &str, limit: NonZeroU32) -> io::Result<String> {
    let parent = hierarchy("pids").join(PARENT);
    fs::create_dir_all(parent.join(uid))?;
    // Creating a missing file would succeed outside of a cgroup file system.
    let write = |path: PathBuf, text: &str| {
        io::Write::write_all(&mut fs::File::options().write(true).open(path)?, text.as_bytes())
    };
    if is_v2() {
        for dir in [Path::new(ROOT), &parent] {
            write(dir.join("cgroup.subtree_control"), "+pids")?;
        }
    }
    write(parent.join(uid).join("pids.max"), &limit.to_string())?;
    Ok(format!("/{PARENT}/{uid}"))
}

/// Returns the name of a pod's slice, for a runtime that leaves cgroups to systemd. One drop-in gives
/// all such slices the limit, and ends each with its last container (systemd.unit(5)).
///
/// # Errors
/// Fails if the drop-in cannot be written.
pub(crate) fn limit_pids_of_slice(uid: &str, limit: NonZeroU32) -> io::Result<String> {
    let dir = PathBuf::from(format!("/run/systemd/system/{SLICE_PREFIX}-.slice.d"));
    fs::create_dir_all(&dir)?;
    let settings = format!("[Unit]\nStopWhenUnneeded=yes\n[Slice]\nTasksMax={limit}\n");
    crate::write_file(&dir.join("pids.conf"), settings.as_bytes(), 0o644)?;
    // A dash would nest a further slice.
    Ok(format!("{SLICE_PREFIX}-{}.slice", uid.replace('-', "_")))
}

/// Removes the cgroup of a pod that has no containers, if it has one. With cgroup v1, the runtime
/// has created it in every hierarchy.
pub(crate) fn remove(uid: &str) {
    let hierarchies = fs::read_dir(ROOT).into_iter().flatten().flatten().map(|entry| entry.path());
    for hierarchy in hierarchies.chain([ROOT.into()]) {
        let _ = fs::remove_dir(hierarchy.join(PARENT).join(uid));
    }
}

/// Returns the path of a process's cgroup, and its counters.
pub(crate) fn read_counters(pid: i32) -> (String, Counters) {
    let memberships = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    let path = |controller: &str| {
        let wanted = if is_v2() { "" } else { controller };
        memberships.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            controllers.split(',').any(|name| name == wanted).then_some(path)
        })
    };
    let read = |file: &str| {
        let (controller, _) = file.split_once('.')?;
        fs::read_to_string(hierarchy(controller).join(path(controller)?.get(1..)?).join(file)).ok()
    };
    (path("memory").unwrap_or_default().to_owned(), parse_counters(read))
}

/// Values by the name of their cAdvisor series, without `container_`, and by disk (`MAJOR:MINOR`), if any.
/// Times are in seconds.
pub(crate) type Counters = BTreeMap<(&'static str, Option<String>), f64>;

/// Returns the path of the disk `MAJOR:MINOR`, by which dashboards select it.
pub(crate) fn device_path(numbers: &str) -> String {
    let link = fs::read_link(format!("/sys/dev/block/{numbers}")).unwrap_or_default();
    link.file_name().map_or_else(|| numbers.to_owned(), |name| format!("/dev/{}", name.display()))
}

/// `read` returns a file of the cgroup. What neither cgroup version provides is left out.
fn parse_counters(read: impl Fn(&str) -> Option<String>) -> Counters {
    let (cpu, memory) =
        (read("cpu.stat").unwrap_or_default(), read("memory.stat").unwrap_or_default());
    let number = |file: &str| read(file)?.trim().parse::<f64>().ok();
    let field = |text: &str, key: &str| {
        text.split([' ', '=', '\n']).skip_while(|word| *word != key).nth(1)?.parse::<f64>().ok()
    };
    let throttled_s =
        (field(&cpu, "throttled_time").map(|ns| ns / 1e9))
            .or(field(&cpu, "throttled_usec").map(|us| us / 1e6));
    let counters = [
        ("cpu_cfs_periods_total", field(&cpu, "nr_periods")),
        ("cpu_cfs_throttled_periods_total", field(&cpu, "nr_throttled")),
        ("cpu_cfs_throttled_seconds_total", throttled_s),
        ("memory_usage_bytes", number("memory.usage_in_bytes").or(number("memory.current"))),
        ("memory_rss", field(&memory, "total_rss").or(field(&memory, "anon"))),
        ("memory_cache", field(&memory, "total_cache").or(field(&memory, "file"))),
        ("memory_swap", field(&memory, "total_swap").or(number("memory.swap.current"))),
        ("threads", number("pids.current")),
    ];
    let mut counters: Counters =
        counters.into_iter().filter_map(|(name, value)| Some(((name, None), value?))).collect();
    for (name, v1_file, keys) in [
        ("fs_reads_total", "io_serviced", ["Read", "rios"]),
        ("fs_writes_total", "io_serviced", ["Write", "wios"]),
        ("fs_reads_bytes_total", "io_service_bytes", ["Read", "rbytes"]),
        ("fs_writes_bytes_total", "io_service_bytes", ["Write", "wbytes"]),
    ] {
        let Some(text) = read(&format!("blkio.throttle.{v1_file}")).or_else(|| read("io.stat"))
        else {
            continue;
        };
        let count = counters.len();
        counters.extend(text.lines().filter_map(|line| {
            let (device, fields) = line.split_once(' ')?;
            Some(((name, Some(device.to_owned())), keys.iter().find_map(|key| field(fields, key))?))
        }));
        // The kernel lists a disk only once it has been used.
        if counters.len() == count {
            counters.insert((name, None), 0.0);
        }
    }
    counters
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_yield_the_same_counters() {
        let v1 = [
            ("cpu.stat", "nr_periods 9\nnr_throttled 2\nthrottled_time 500000000\n"),
            ("memory.stat", "cache 1\nrss 1\ntotal_cache 30\ntotal_rss 40\ntotal_swap 5\n"),
            ("memory.usage_in_bytes", "70\n"),
            ("blkio.throttle.io_serviced", "8:0 Read 1\n8:0 Write 2\n8:16 Read 3\nTotal 6\n"),
            (
                "blkio.throttle.io_service_bytes",
                "8:0 Read 512\n8:0 Write 0\n8:16 Read 0\nTotal 512\n",
            ),
        ];
        let v2 = [
            ("cpu.stat", "usage_usec 7\nnr_periods 9\nnr_throttled 2\nthrottled_usec 500000\n"),
            ("memory.stat", "anon 40\nfile 30\nfile_mapped 3\n"),
            ("memory.current", "70\n"),
            ("memory.swap.current", "5\n"),
            ("io.stat", "8:0 rbytes=512 wbytes=0 rios=1 wios=2\n8:16 rbytes=0 rios=3\n"),
        ];
        let [v1, v2] = [v1, v2].map(|files| {
            parse_counters(|name| files.iter().find(|it| it.0 == name).map(|it| it.1.to_owned()))
        });
        assert_eq!(v1, v2);
        let values: Vec<_> = v1.values().map(f64::to_string).collect();
        assert_eq!(values.join(" "), "9 2 0.5 512 0 1 3 0 2 30 40 5 70");
        assert_eq!(v1[&("fs_reads_total", Some("8:16".into()))].to_string(), "3");
    }
}
