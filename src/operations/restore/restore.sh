#!/bin/sh
# Stops the member on this machine and gives it the data from 'tripod backup restore'. Run it as
# root on every machine before install.sh starts any of them. It is safe to run again.
set -eu
cd "$(dirname "$0")"
state=${TRIPOD_STATE_DIR:-/var/lib/tripod}
id=$(cat data/restore-id)
if [ "$(cat "$state/data/restore-id" 2>/dev/null)" = "$id" ]; then
  echo "$state/data is already from this restore"
  exit 0
fi
if [ -e "$state/data" ] && [ "${1:-}" != --move-aside ]; then
  echo "$state/data exists; run 'restore.sh --move-aside' to keep it under another name" >&2
  exit 1
fi
# Copy first, so that a full disk leaves the member running.
install -d -m 700 "$state"
rm -rf "$state/data.part"
cp -R data "$state/data.part"
chmod 700 "$state/data.part"
sync -f "$state"
if systemctl cat tripod >/dev/null 2>&1; then systemctl stop tripod; fi
if [ -e "$state/data" ]; then
  mv -T "$state/data" "$state/before-restore.$id"
  echo "the previous data is in $state/before-restore.$id"
fi
mv -T "$state/data.part" "$state/data"
sync -f "$state"
