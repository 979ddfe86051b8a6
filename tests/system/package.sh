#!/bin/bash
# The checks of package.rs, which runs this script in a mount namespace and in a directory with dist/ and tripod-centers/.
set -euo pipefail
trap 'echo "package.sh: line $LINENO failed: $BASH_COMMAND" >&2' ERR
[ "$(readlink /proc/self/ns/mnt)" != "$(readlink /proc/$PPID/ns/mnt)" ]
built=$(tripod version)
export PATH=/usr/local/bin:/usr/sbin:/usr/bin

# Changes to the system go to overlays, and systemctl only records its calls.
for dir in usr etc var; do
  mkdir -p overlay/$dir/{upper,work}
  mount -t overlay overlay -o "lowerdir=/$dir,upperdir=$PWD/overlay/$dir/upper,workdir=$PWD/overlay/$dir/work" /$dir
done
mount -t tmpfs tmpfs /run
mkdir -p /run/systemd/system /etc/systemd/system
rm -rf /var/lib/tripod /etc/tripod /etc/dpkg/dpkg.cfg.d/* /usr/sbin/policy-rc.d
printf '#!/bin/sh\necho "$*" >> /run/calls\n' | install /dev/stdin /usr/bin/systemctl

has() { grep -qF -- "$1" <<<"$2" || { echo "'$1' is not in: $2" >&2; return 1; }; }
refuses() { local output; if output=$("${@:2}" 2>&1); then return 1; fi; has "$1" "$output"; }

# Checks the files under the prefix $1.
check_installation() {
  [ "$("$1/bin/tripod" --version)" = "$built" ]
  [ -s "$1/share/doc/tripod/LICENSE-MIT" ]
  for unit in tripod.service tripod-node.service; do
    [ -z "$(systemd-analyze verify $unit 2>&1 | grep tripod)" ]
    systemd-analyze verify "$1/lib/systemd/system/$unit"
  done
  while IFS='|' read -r line word; do
    has "$word" "$(bash -c 'source "$0"; COMP_WORDS=($1); COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
      _tripod tripod "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"; echo "${COMPREPLY[*]}"' "$1/share/bash-completion/completions/tripod" "$line")"
    has "$word" "$(fish -c 'complete -C $argv[1]' "$line")"
  done <<'END'
tripod cen|center
tripod center status --safe|--safe-to-restart
tripod serve --cluster-v|--cluster-version-max
tripod ctl lea|lease
tripod undo --app|--apply
tripod snapshot --endp|--endpoints
END
  [ "$(zsh -fc 'autoload compinit; compinit -Du; autoload +X $_comps[tripod] && echo $_comps[tripod]')" = _tripod ]
}

eval "$INSTALL_PACKAGE"
has 'libc6 (>=' "$(dpkg-query -W -f '${Depends}' tripod)"
[ "$(stat -c %a /var/lib/tripod)" = 700 ]
check_installation /usr

# The packaged units have the same settings as rendered ones, apart from the agent's flags.
settings() { grep -vE '^(#|Description=|Environment)' "$1" | sed 's/^\(ExecStart=tripod node\) .*/\1/'; }
for unit in tripod.service tripod-node.service; do
  diff <(settings /usr/lib/systemd/system/$unit) <(settings tripod-centers/p1/$unit) >&2
done

echo precious > /var/lib/tripod/data
dpkg-deb --raw-extract dist/*.deb newer
sed -i 's/^Version: .*/Version: 999/' newer/DEBIAN/control
dpkg-deb -Znone --build newer newer.deb
[ "$(sort -u /run/calls)" = daemon-reload ]
dpkg --force-unsafe-io --install newer.deb
[ "$(dpkg-query -W -f '${Version}' tripod)" = 999 ]
has 'try-restart tripod.service tripod-node.service' "$(tail -n 1 /run/calls)"

# A rendered installation uses the package's binary, and refuses to run another one unnoticed.
cp /usr/bin/tripod tripod-centers/p1/
sh tripod-centers/p1/install.sh
[ ! -e /usr/local/bin/tripod ]
systemd-analyze verify /etc/systemd/system/tripod{,-node}.service
echo other > tripod-centers/p1/tripod
refuses 'differs from the package' sh tripod-centers/p1/install.sh
touch /usr/local/bin/tripod
refuses 'hides the package' sh tripod-centers/p1/install.sh
rm /usr/local/bin/tripod /etc/systemd/system/tripod*.service /run/calls

dpkg --purge tripod
[ ! -e /usr/bin/tripod ]
[ "$(cat /var/lib/tripod/data)" = precious ]
[ -e /var/lib/tripod/tripod.yaml ]
[ "$(sort -u /run/calls)" = $'daemon-reload\ndisable --now tripod-node tripod' ]

eval "$INSTALL_ARCHIVE"
XDG_DATA_DIRS=/usr/local/share check_installation /usr/local
