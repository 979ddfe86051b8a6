
# Usage: sh install.sh [--no-wait | --reload]
#   --no-wait  do not wait until the restarted member serves, as when the cluster is down
#   --reload   do not restart; enough for new certificates, keys and members
set -eu
cd "$(dirname "$0")"
mode=${1:-} state=/var/lib/tripod keys=/etc/tripod/encryption.keys
fail() { echo "$*" >&2; exit 1; }
# Replaces a file atomically and durably. Usage: put FILE TARGET MODE OWNER
put() {
  install -D -T -m "$3" -o "$4" -g "$4" "$1" "$2.part"
  sync "$2.part"
  mv -T "$2.part" "$2"
  sync "${2%/*}"
}

case $mode in '' | --no-wait | --reload) ;; *) fail "unknown option $mode; use --no-wait or --reload" ;; esac
# The unit's PrivateTmp and ProtectHome hide these.
case $backups/ in /tmp/* | /var/tmp/* | /home/* | /root/* | /run/user/*)
  fail "the service cannot see $backups; put backups outside home and temporary directories"
esac
if [ -x /usr/bin/tripod ]; then
  [ ! -e /usr/local/bin/tripod ] || fail '/usr/local/bin/tripod hides the package; remove one of them'
  [ ! -f tripod ] || cmp -s tripod /usr/bin/tripod ||
    fail 'the copied binary differs from the package; install its package first'
elif [ ! -f tripod ] && [ ! -x /usr/local/bin/tripod ]; then
  fail 'install the package, or copy the binary to /usr/local/bin/tripod first'
fi
if $encrypted; then
  for id in $(grep -so '^[0-9a-f]\{16\}' $keys); do
    grep -q "$id" encryption.keys || fail "encryption.keys lacks key $id of $keys; render with the current key file"
  done
fi

id tripod >/dev/null 2>&1 || useradd --system --user-group --home-dir $state --shell /usr/sbin/nologin tripod
if [ -n "$backups" ]; then
  [ -d "$backups" ] || install -d -m 700 -o tripod -g tripod "$backups"
  # An earlier release ran as root, and created it like this.
  if grep -qs '^Type=notify' /etc/systemd/system/tripod.service && [ "$(stat -c %u:%a "$backups")" = 0:700 ]; then
    find "$backups" -maxdepth 1 \( -path "$backups" -o -name '*.db' \) -exec chown -h tripod: {} +
  fi
  setpriv --reuid tripod --regid tripod --init-groups test -w "$backups" ||
    fail "the user tripod cannot write backups to $backups; give it access to that directory and its files"
fi
# Tells 'tripod center apply' that the running member may not have the installed files.
[ "$mode" = --reload ] || touch /run/tripod.restart-required
if [ "$mode" != --reload ] && [ -f tripod ] && [ ! -x /usr/bin/tripod ]; then
  put tripod /usr/local/bin/tripod 755 root
fi
install -d -m 700 -o tripod -g tripod $state
if $encrypted; then
  # Apart from the volume that holds the data.
  put encryption.keys $keys 600 tripod
  ln -sfT $keys $state/encryption.keys
fi
for file in $files; do put "$file" "$state/$file" 600 tripod; done
if [ "$mode" = --reload ]; then
  systemctl is-enabled --quiet tripod || systemctl enable --quiet $units
  systemctl reload tripod || { touch /run/tripod.restart-required; exit 1; }
  exit
fi

for unit in $units; do put "$unit.service" "/etc/systemd/system/$unit.service" 644 root; done
systemctl daemon-reload
systemctl enable --quiet $units
# A first start cannot wait, because the other members of its quorum are not installed yet.
[ -e $state/data/member ] || mode=--no-wait
systemctl restart tripod
if [ "$units" = tripod ]; then
  # An earlier manifest may have enabled Kubernetes.
  systemctl disable --now tripod-node 2>/dev/null || true
else
  systemctl restart --no-block tripod-node
fi
rm /run/tripod.restart-required
[ "$mode" = --no-wait ] ||
  timeout 120 sh -c 'until [ "$(systemctl show -p StatusText tripod)" = StatusText=serving ]; do sleep 0.2; done' ||
  fail "tripod does not serve; do not restart other members, and see 'systemctl status tripod'." \
    "If the whole cluster is down, install with --no-wait"
