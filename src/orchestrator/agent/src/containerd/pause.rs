//! The built-in pause image, whose process holds a pod's namespaces.
//!
//! It is generated here so that a node needs no registry for it. The executable is a few
//! instructions that make the kernel reap its children and then sleep forever.

use std::path::Path;

use serde_json::json;
use sha2::{Digest as _, Sha256};

use crate::{Error, io_error};

/// The image reference.
pub(super) const IMAGE: &str = "tripod.local/pause:1";
/// Virtual address of the executable's only segment.
const LOAD_ADDRESS: u64 = 0x40_0000;
const HEADER_BYTES: u64 = 64 + 56;

/// `sigaction(SIGCHLD, SIG_IGN)`, then `pause()` in a loop, followed by the `sigaction` struct.
const CODE: &[u8] = &[
    0xb8, 0x0d, 0, 0, 0, // mov eax, 13
    0xbf, 0x11, 0, 0, 0, // mov edi, 17
    0x48, 0x8d, 0x35, 0x13, 0, 0, 0, // lea rsi, [rip + 19]
    0x31, 0xd2, // xor edx, edx
    0x41, 0xba, 0x08, 0, 0, 0, // mov r10d, 8
    0x0f, 0x05, // syscall
    0xb8, 0x22, 0, 0, 0, // mov eax, 34
    0x0f, 0x05, // syscall
    0xeb, 0xf7, // jmp back to mov eax, 34
    1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, // SIG_IGN, no flags
    0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, // no restorer, no mask
];
const MACHINE: (u16, &str) = (62, "amd64");

/// Builds an ELF executable with one segment that holds the headers and the code.
fn executable() -> Vec<u8> {
    let length = HEADER_BYTES + CODE.len() as u64;
    let mut file = vec![0x7f, b'E', b'L', b'F', 2, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let mut put = |bytes: &[u8]| file.extend_from_slice(bytes);
    put(&2_u16.to_le_bytes()); // ET_EXEC
    put(&MACHINE.0.to_le_bytes());
    put(&1_u32.to_le_bytes());
    put(&(LOAD_ADDRESS + HEADER_BYTES).to_le_bytes()); // entry point
    put(&64_u64.to_le_bytes()); // program headers
    put(&0_u64.to_le_bytes()); // no sections
    put(&0_u32.to_le_bytes());
    for half in [64_u16, 56, 1, 64, 0, 0] {
        put(&half.to_le_bytes());
    }
    put(&1_u32.to_le_bytes()); // PT_LOAD
    put(&5_u32.to_le_bytes()); // PF_R | PF_X
    for word in [0, LOAD_ADDRESS, LOAD_ADDRESS, length, length, 0x1000] {
        put(&word.to_le_bytes());
    }
    put(CODE);
    file
}

/// Builds a tar archive from (name, mode, content) entries.
fn tar_archive(files: &[(&str, u32, &[u8])]) -> Vec<u8> {
    let mut tar = Vec::new();
    for (name, mode, bytes) in files {
        let mut header = [0_u8; 512];
        let mut field = |offset: usize, text: &str| {
            header[offset..offset + text.len()].copy_from_slice(text.as_bytes())
        };
        field(0, name);
        field(100, &format!("{mode:07o}"));
        field(108, "0000000");
        field(116, "0000000");
        field(124, &format!("{:011o}", bytes.len()));
        field(136, "00000000000");
        field(148, "        ");
        field(156, "0");
        field(257, "ustar");
        field(263, "00");
        let checksum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
        header[148..155].copy_from_slice(format!("{checksum:06o}\0").as_bytes());
        tar.extend_from_slice(&header);
        tar.extend_from_slice(bytes);
        tar.resize(tar.len().next_multiple_of(512), 0);
    }
    tar.resize(tar.len() + 1024, 0);
    tar
}

/// Builds the image as an OCI layout archive.
fn image() -> Vec<u8> {
    let digest = |bytes: &[u8]| {
        Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect::<String>()
    };
    let layer = tar_archive(&[("pause", 0o755, &executable())]);
    let config = json!({
        "architecture": MACHINE.1, "os": "linux", "config": { "Entrypoint": ["/pause"] },
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{}", digest(&layer))] },
    });
    let config = config.to_string().into_bytes();
    let descriptor = |media_type: &str, bytes: &[u8]| {
        json!({ "mediaType": format!("application/vnd.oci.image.{media_type}"), "digest": format!("sha256:{}", digest(bytes)),
                "size": bytes.len() })
    };
    let manifest = json!({
        "schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": descriptor("config.v1+json", &config), "layers": [descriptor("layer.v1.tar", &layer)],
    });
    let manifest = manifest.to_string().into_bytes();
    let mut entry = descriptor("manifest.v1+json", &manifest);
    entry["annotations"] =
        json!({ "io.containerd.image.name": IMAGE, "org.opencontainers.image.ref.name": "1" });
    let index = json!({ "schemaVersion": 2, "manifests": [entry] }).to_string();
    let blob = |bytes: &[u8]| format!("blobs/sha256/{}", digest(bytes));
    tar_archive(&[
        ("oci-layout", 0o644, br#"{"imageLayoutVersion":"1.0.0"}"#),
        ("index.json", 0o644, index.as_bytes()),
        (&blob(&manifest), 0o644, &manifest),
        (&blob(&config), 0o644, &config),
        (&blob(&layer), 0o644, &layer),
    ])
}

/// Imports the image into containerd.
pub(super) async fn import(socket: &Path, dir: &Path) -> Result<(), Error> {
    let path = dir.join("pause.tar");
    crate::write_file(&path, &image(), 0o644)
        .map_err(io_error(format!("write {}", path.display())))?;
    super::import_images(socket, &path).await
}

#[cfg(test)]
mod tests {
    use std::{os::unix::fs::PermissionsExt as _, time::Duration};

    use super::*;

    #[test]
    fn executable_sleeps_until_killed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pause");
        std::fs::write(&path, executable()).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        let mut child = std::process::Command::new(&path).spawn().unwrap();
        std::thread::sleep(Duration::from_millis(100));
        assert!(child.try_wait().unwrap().is_none(), "pause process exited");
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
