#!/bin/sh
# Writes an image archive to stdout that stands in for busybox:stable, for machines that have
# neither Docker nor a registry. Requires a static BusyBox (Debian package busybox-static).
set -eu
busybox=$(command -v busybox) && ! ldd "$busybox" >/dev/null 2>&1 ||
  { echo 'a statically linked busybox is required: sudo apt install busybox-static' >&2; exit 1; }
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
mkdir bin tmp
cp "$busybox" bin/busybox
for applet in $("$busybox" --list); do [ -e "bin/$applet" ] || ln -s busybox "bin/$applet"; done
tar -cf layer.tar bin tmp
case $(uname -m) in x86_64) architecture=amd64 ;; aarch64) architecture=arm64 ;; *) architecture=$(uname -m) ;; esac
cat > config.json <<END
{"architecture": "$architecture", "os": "linux", "config": {"Env": ["PATH=/bin"], "Cmd": ["sh"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum layer.tar | cut -c -64)"]}}
END
echo '[{"Config": "config.json", "RepoTags": ["busybox:stable"], "Layers": ["layer.tar"]}]' > manifest.json
tar -cf - manifest.json config.json layer.tar
