# The remote end of a connection. It holds the machine's lock, and ends with the connection.
# A request is "SIZE NAME", a newline and SIZE bytes. It stores a file, and runs it if it is named "run".
# A response is "tripod-apply STATUS SIZE", a newline and SIZE bytes of output.
set -eu
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C
umask 077
exec 9>>/run/tripod-apply.lock
if ! flock --wait 10 9; then
  echo "another apply has been running here since $(cat /run/tripod-apply.lock); wait for it" >&2
  exit 1
fi
export PREVIOUSLY_LOCKED=$(cat /run/tripod-apply.lock)
date -u +%FT%T.%3NZ >/run/tripod-apply.lock
# Keys stay in memory. The binary may not fit there.
clean() { rm -rf /run/tripod-apply /var/lib/tripod-apply.binary; }
clean
trap clean EXIT
mkdir /run/tripod-apply
cd /run/tripod-apply
ln -s /var/lib/tripod-apply.binary tripod
# The timeout frees the lock of an operator whose network is gone.
while read -r -t 600 size name; do
  timeout 3600 head -c "$size" >"$name"
  [ "$(wc -c <"$name")" = "$size" ]
  status=0
  : >output
  [ "$name" != run ] || timeout 240 sh run </dev/null >output 2>&1 9>&- || status=$?
  printf "\ntripod-apply %s %s\n" $status "$(wc -c <output)"
  cat output
done
