# Prints one fact per line, as a key and a value. $files lists the files to digest.
state=/var/lib/tripod
systemctl show tripod --property MainPID,StatusText,UnitFileState >service ||
  { echo "without systemd, install the output of 'render' by hand"; exit 1; }
pid=0
while IFS== read -r key value; do
  echo "$key $value"
  [ "$key" != MainPID ] || pid=$value
done <service
[ ! -e $state/data/member/identity.json ] && [ ! -e $state/data/member/wal ] || echo data yes
[ ! -e /run/tripod.restart-required ] || echo interrupted yes
[ ! -e $state/tripod.yaml ] || echo "config $(base64 -w0 $state/tripod.yaml)"
sha256sum $files 2>/dev/null | while read -r digest file; do echo "$file $digest"; done

# Usage: binary KEY PATH. A binary is large, so its digest is kept.
binary() {
  version=$(stat -Lc %d-%i-%s-%Y "$2" 2>/dev/null) || return 0
  [ -s "digest-$version" ] || sha256sum 2>/dev/null <"$2" >"digest-$version"
  read -r digest _ <"digest-$version" && echo "$1 $digest"
}
binary local /usr/local/bin/tripod
binary packaged /usr/bin/tripod
[ ! -x tripod ] || echo uploaded yes
binary running "/proc/$pid/exe"

# The rest is checked once, before anything is changed.
[ ! -e checked ] || exit 0
: >checked
echo "locked $(cat /run/tripod-apply.lock)"
echo "previously-locked $PREVIOUSLY_LOCKED"
echo "time $(date +%s)"
echo "architecture $(uname -m)"
echo "addresses $(hostname -I)"
echo "free $(df --output=avail /var/lib $state $state/data 2>/dev/null | tail -n 1)"
[ ! -e $state/ca.pem ] || echo "ca $(base64 -w0 $state/ca.pem)"
echo listening $(cat /proc/net/tcp /proc/net/tcp6 2>/dev/null | awk '$4 == "0A" { sub(/.*:/, "", $2); print $2 }' | sort -u)
echo programs $(for name in containerd runc nft; do ! command -v $name >/dev/null || echo $name; done)
