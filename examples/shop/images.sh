#!/bin/bash
# Packs Debian's nginx and Redis into DIR/nginx.tar and DIR/redis.tar, which stand in for the chart's images on
# machines without a registry. The packages are downloaded and unpacked, not installed, so no service starts.
set -euo pipefail
mkdir -p "${1:?usage: images.sh DIR}"
out=$(realpath "$1")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
umask 022
apt-get -qq -o APT::Sandbox::User="$(id -un)" download \
  busybox-static libatomic1 libjemalloc2 liblzf1 nginx redis-tools
for package in *.deb; do dpkg-deb -x "$package" debian; done
# Debian builds one program that behaves according to its name.
cp debian/usr/bin/redis-check-rdb debian/usr/bin/redis-server
busybox=$(find "$work/debian" -type f -name busybox -perm -u+x -path '*/bin/*')

# Usage: pack NAME TAG PROGRAM...
pack() {
  local name=$1 tag=$2 root=$work/$1/root program library applet
  shift 2
  mkdir -p "$root"/{bin,etc,tmp}
  for program in "$@"; do
    cp "$program" "$root/bin/"
    # Libraries that were not downloaded, such as libc, come from this machine.
    for library in $(LD_LIBRARY_PATH=$(echo "$work"/debian/usr/lib/*-linux-*) ldd "$program" | grep -o '/[^ ]*'); do
      install -D "$library" "$root${library#"$work/debian"}"
    done
  done
  cp "$busybox" "$root/bin/"
  for applet in $("$busybox" --list); do [ -e "$root/bin/$applet" ] || ln -s busybox "$root/bin/$applet"; done
  tar -C "$root" --owner=0 --group=0 -cf "$name/layer.tar" .
  cat > "$name/config.json" <<END
{"architecture": "$(dpkg --print-architecture)", "os": "linux", "config": {"Env": ["PATH=/bin"], "Cmd": ["sh"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum "$name/layer.tar" | cut -c -64)"]}}
END
  echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$name:$tag\"], \"Layers\": [\"layer.tar\"]}]" > "$name/manifest.json"
  tar -C "$name" -cf "$name.tar" manifest.json config.json layer.tar
  mv "$name.tar" "$out/"
}

pack nginx 1.22 debian/usr/sbin/nginx
pack redis 7.0 debian/usr/bin/redis-{server,cli}
