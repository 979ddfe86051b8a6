# Stops a former member, deletes its keys and sets its data aside. It is safe to run again.
set -eu
for unit in tripod-node tripod; do
  [ ! -e /etc/systemd/system/$unit.service ] || systemctl disable --quiet --now $unit
  rm -f /etc/systemd/system/$unit.service
done
systemctl daemon-reload
cd /var/lib/tripod
rm -rf ./*.pem ./*.part s3-credentials tiebreaker-password encryption.keys /etc/tripod/encryption.keys /etc/tripod/encryption.keys.part
# The member could have made "data" a link, so this does not run as root. It may also be a mount point.
[ ! -e data ] || setpriv --reuid "$(stat -c %u .)" sh -ec '
  cd data
  rm -rf kubernetes
  aside=removed-$(date -u +%Y%m%dT%H%M%SZ)
  mkdir -p $aside
  for name in recovery.json member; do [ ! -e $name ] || mv $name $aside/; done
  sync .'
# Last, because it shows that there is something to uninstall.
rm -f /usr/local/bin/tripod manifest.yaml tripod.yaml
sync .
