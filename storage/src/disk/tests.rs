use std::sync::Arc;

use super::*;

fn disks() -> Vec<(&'static str, Arc<dyn Disk>, Option<tempfile::TempDir>)> {
    let dir = tempfile::tempdir().unwrap();
    let real = DirDisk::open(&dir.path().join("made/on/the/way")).unwrap();
    vec![("real", Arc::new(real), Some(dir)), ("faulty", Arc::new(FaultDisk::new(1)), None)]
}

#[test]
fn real_and_simulated_disks_behave_alike() {
    for (name, disk, _dir) in disks() {
        let file = disk.create("b").unwrap();
        assert!(file.is_empty().unwrap(), "{name}");
        assert_eq!(disk.create("b").unwrap_err().kind(), io::ErrorKind::AlreadyExists, "{name}");
        file.zero_fill(0, 200_000).unwrap();
        file.write_at(b"hello", 3).unwrap();
        file.sync().unwrap();
        assert_eq!(file.len().unwrap(), 200_000, "{name}");
        let mut bytes = [9; 7];
        file.read_at(&mut bytes, 2).unwrap();
        assert_eq!(&bytes, b"\0hello\0", "{name}");
        let end = file.read_at(&mut bytes, 199_999).unwrap_err().kind();
        assert_eq!(end, io::ErrorKind::UnexpectedEof, "{name}");
        file.set_len(4).unwrap();
        assert_eq!(file.len().unwrap(), 4, "{name}");

        disk.create("a").unwrap().write_at(b"x", 0).unwrap();
        assert_eq!(disk.list().unwrap(), ["a", "b"], "{name}");
        disk.rename("a", "b").unwrap();
        assert_eq!(disk.list().unwrap(), ["b"], "{name}");
        assert_eq!(disk.open("b").unwrap().len().unwrap(), 1, "{name}");
        disk.sync().unwrap();
        disk.remove("b").unwrap();
        for error in [disk.remove("b"), disk.rename("b", "c"), disk.open("b").map(drop)] {
            assert_eq!(error.unwrap_err().kind(), io::ErrorKind::NotFound, "{name}");
        }
    }
}

#[test]
fn creates_dir_under_file_system_without_fsync() {
    let dir = tempfile::tempdir().unwrap();
    let path = format!("/proc/self/root{}/made", dir.path().display());
    DirDisk::open(path.as_ref()).unwrap();
    assert!(dir.path().join("made").is_dir());
}

#[test]
fn directory_lock_is_exclusive() {
    for (name, disk, _dir) in disks() {
        let lock = disk.lock().unwrap();
        assert_eq!(disk.lock().unwrap_err().kind(), io::ErrorKind::WouldBlock, "{name}");
        drop(lock);
        disk.lock().unwrap();
    }
}

#[test]
fn power_loss_affects_only_unsynced_data() {
    let (mut old, mut new, mut lost, mut survived) = (0, 0, 0, 0);
    for seed in 0..50 {
        let disk = FaultDisk::new(seed);
        let file = disk.create("named").unwrap();
        file.write_at(&[1; 4096], 0).unwrap();
        file.sync().unwrap();
        disk.sync().unwrap();
        file.write_at(&[2; 4096], 512).unwrap();
        disk.create("unnamed").unwrap().sync().unwrap();
        disk.power_cycle();

        assert!(file.len().is_err(), "a handle survived the power loss");
        let bytes = disk.contents("named").unwrap();
        assert_eq!(bytes[..512], [1; 512], "an untouched synced sector changed");
        for sector in bytes[512..4096].chunks(512) {
            assert!(sector.iter().all(|byte| *byte == sector[0]), "a sector is torn");
            if sector[0] == 1 { old += 1 } else { new += 1 }
        }
        if disk.contents("unnamed").is_some() { survived += 1 } else { lost += 1 }
    }
    assert!(old > 50 && new > 50 && lost > 10 && survived > 10, "{old} {new} {lost} {survived}");
}

#[test]
fn failed_sync_drops_dirty_pages() {
    let disk = FaultDisk::new(3);
    let file = disk.create("f").unwrap();
    file.write_at(&[1; 512], 0).unwrap();
    file.sync().unwrap();
    disk.sync().unwrap();
    file.write_at(&[2; 512], 0).unwrap();
    disk.set_faults(Faults { sync_fails_at: Some(1), ..Faults::default() });
    assert!(file.sync().is_err());
    file.sync().expect("the second sync falsely succeeds");
    assert_eq!(disk.contents("f").unwrap(), [2; 512]);
    disk.power_cycle();
    assert_eq!(disk.contents("f").unwrap(), [1; 512]);
}

#[test]
fn injects_full_disk_and_power_loss() {
    let disk = FaultDisk::new(4);
    let file = disk.create("f").unwrap();
    disk.set_faults(Faults { free_bytes: Some(1000), ..Faults::default() });
    file.write_at(&[1; 600], 0).unwrap();
    file.write_at(&[2; 600], 0).expect("overwriting takes no space");
    let error = file.write_at(&[3; 600], 600).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);

    disk.set_faults(Faults { power_fails_at_operation: Some(2), ..Faults::default() });
    file.write_at(&[4; 512], 0).unwrap();
    assert!(file.sync().is_err());
    assert!(disk.list().is_err());
    disk.power_cycle();
    assert!(disk.list().is_ok());
}
