#!/bin/sh
# Installs Trivet @VERSION@ on this box, or upgrades it. `npm run release` fills in the values below.
set -eu

version='@VERSION@'
release_url='@URL@'
# The public half of the release key, which has signed SHA256SUMS.
release_key='@KEY@'

usage() {
    cat <<END
usage: install.sh [FLAGS]

Install Trivet $version with Kubernetes on Debian 12 or 13, Raspberry Pi OS or Ubuntu 24.04. Run it as root.

  --key FILE           the cluster key, from \`trivet key create\`
  --token TOKEN        instead of the key: a join token, from \`trivet token create --join\`
  --site FILE          the site's credentials, from \`trivet site create\`
  --artifact-key FILE  the public key that verifies updates
  --no-kubernetes      install only the agent
  --from URL|DIR       where the release's files are (default: beside this script${release_url:+, or $release_url})

It exits with 3 if Trivet is installed, but the box has not found its cluster.
END
}

fail() {
    echo "$1" >&2
    exit 1
}

refuse() {
    fail "$1 Nothing was changed."
}

parse_flags() {
    key='' token='' site='' artifact_key='' wants_kubernetes=yes from=$release_url
    if [ -f "$0" ] && [ -f "$(dirname "$0")/trivet_${version}_all.deb" ]; then from=$(dirname "$0"); fi
    while [ $# != 0 ]; do
        case $1 in
        --key) key=$(read_file "$@") ;;
        --token) token=$(value_of "$@") ;;
        --site) site=$(read_file "$@") ;;
        --artifact-key) artifact_key=$(read_file "$@") ;;
        --from) from=$(value_of "$@") ;;
        --no-kubernetes) wants_kubernetes='' && shift && continue ;;
        -h | --help) usage && exit ;;
        *) usage >&2 && refuse "Unknown argument $1." ;;
        esac
        shift 2
    done
    [ -n "$from" ] || refuse "Pass the URL or the directory of the release's files with --from."
}

value_of() {
    [ -n "${2:-}" ] || refuse "$1 needs a value."
    echo "$2"
}

read_file() {
    [ -n "${2:-}" ] && grep . -- "$2" || refuse "$1 needs a file that is readable and not empty."
}

check_system() {
    [ "$(id -u)" = 0 ] || refuse "Run this script as root."
    # The 64-bit Raspberry Pi OS identifies itself as Debian.
    case $(. /etc/os-release && echo "$ID ${VERSION_ID:-}") in
    "debian 12" | "debian 13" | "ubuntu 24.04") ;;
    *) refuse "$(. /etc/os-release && echo "$PRETTY_NAME") is not supported. Use Debian 12 or 13, the 64-bit Raspberry Pi OS, or Ubuntu 24.04." ;;
    esac
    matches "$(dpkg --print-architecture)" 'amd64|arm64' ||
        refuse "This system is for $(dpkg --print-architecture), but Trivet needs arm64 or amd64. Install a 64-bit system."
    [ -d /run/systemd/system ] || refuse "Trivet needs systemd, which is not running here."
    command -v openssl >/dev/null || refuse "This script needs openssl to verify the release. Run apt install openssl."
    [ -z "$wants_kubernetes" ] || [ -d /sys/fs/cgroup/memory ] || grep -qsw memory /sys/fs/cgroup/cgroup.controllers ||
        refuse "Kubernetes needs the memory cgroup. On a Raspberry Pi, add cgroup_enable=memory to the line in /boot/firmware/cmdline.txt, and reboot."
}

# Succeeds if all of the text $1, and not just one of its lines, matches the pattern $2.
matches() {
    printf %s "$1" | grep -qzEx "$2"
}

# Succeeds if the text $1 would replace another credential with the name $2.
conflicts() {
    [ -n "$1" ] && [ -s "/etc/credstore/$2" ] && [ "$(grep . "/etc/credstore/$2")" != "$1" ]
}

check_credentials() {
    [ -z "$key" ] || [ -z "$token" ] || refuse "Pass either --key or --token, not both."
    [ -z "$key" ] || matches "$key" '([0-9a-fA-F]{64}|[A-Za-z0-9+/_-]{43}=?)\s*' || refuse "--key is not a cluster key. Create one with trivet key create."
    [ -z "$token" ] || matches "$token" 'trivet-[A-Za-z0-9_-]{40,}' || refuse "--token is not a join token. Create one with trivet token create --join."
    [ -z "$site" ] || echo "$site" | grep -q '"identity":' || refuse "--site is not a site file from trivet site create."
    [ -z "$artifact_key" ] || echo "$artifact_key" | grep -q 'BEGIN PUBLIC KEY' || refuse "--artifact-key is not a public key. Pass the .pem file."
    ! conflicts "$site" trivet-site ||
        refuse "This box already has another site file. To replace the site's credentials, run trivet site join FILE."
    ! conflicts "$key" trivet-key ||
        refuse "This box already has another cluster key. To keep that one, omit --key. To start afresh, run apt purge trivet, which deletes its data, and remove /etc/credstore/trivet-key."
}

# Puts the release's file $1 into $packages. $2 is added to the error message.
download() {
    case $from in
    # apt is the only download tool that every one of these systems has.
    http://* | https://*)
        /usr/lib/apt/apt-helper -qq -o Acquire::Retries=3 download-file "${from%/}/$1" "$incoming/$1" &&
            cp -- "$incoming/$1" "$packages" && rm -- "$incoming/$1"
        ;;
    *) cp -- "$from/$1" "$packages" ;;
    esac || refuse "Cannot get $1 from $from.${2:+ $2}"
}

# Sets $checksums to the text of the release's SHA256SUMS, once its signature is verified.
fetch_checksums() {
    download SHA256SUMS
    download SHA256SUMS.sig "Without this signature, the release cannot be verified."
    echo "$release_key" >"$packages/release.key.pem"
    (cd "$packages" && openssl dgst -sha256 -verify release.key.pem -signature SHA256SUMS.sig SHA256SUMS) >/dev/null 2>&1 ||
        refuse "SHA256SUMS from $from does not match its signature. It was altered, or signed with another release key than the one in this script."
    checksums=$(cat "$packages/SHA256SUMS")
    # The same key signs every release, so a server could offer an older one with a valid signature.
    echo "$checksums" | grep -qF "  trivet_${version}_all.deb" || refuse "The release at $from is not Trivet $version. Use the install.sh of that release."
}

# Puts the release's package with the name $1 into $packages, and verifies it. $2 is the advice for a release that lacks it.
fetch() {
    arch=$(dpkg --print-architecture)
    line=$(echo "$checksums" | grep -E "  $1_.*_(all|$arch)\.deb\$") || refuse "This release has no $1 for $arch. $2"
    file=${line##* }
    download "$file"
    (cd "$packages" && echo "$line" | sha256sum --check --status) || refuse "$file from $from does not match its checksum."
}

# Of all recommended packages, only Trivet's own are installed.
apt_install() {
    DEBIAN_FRONTEND=noninteractive apt-get -qq --no-remove --no-install-recommends -o DPkg::Lock::Timeout=600 \
        -o Dpkg::Use-Pty=0 -o Dpkg::Options::=--force-confold "$@" install "$packages"/*.deb dpkg-repack iproute2 iputils-arping
}

save() {
    [ -z "$1" ] || { printf '%s\n' "$1" | install -D -m "$3" /dev/stdin "$2" && sync "$2"; }
}

main() {
    parse_flags "$@"
    check_system
    check_credentials
    packages=$(mktemp -d -p /var/tmp)
    trap 'rm -r "$packages"' EXIT
    # apt downloads and reads packages as its own user. Each download is copied out of that user's reach before it is verified.
    umask 022
    chmod 755 "$packages"
    incoming=$packages/incoming
    mkdir "$incoming"
    chown _apt "$incoming"

    echo "Fetching the packages."
    fetch_checksums
    fetch trivet ""
    fetch trivet-node "Build the release with it."
    [ -z "$wants_kubernetes" ] || fetch trivet-kubernetes "Pass --no-kubernetes to install only the agent."
    # The lists that the box already has may be enough.
    apt-get -qq update || true
    apt_install --download-only || refuse "apt cannot get the packages that Trivet depends on. Check the network, the clock and apt's sources."

    # The credentials come first. Without them, the agent would start a cluster of its own.
    save "$key" /etc/credstore/trivet-key 600
    save "$token" /etc/credstore/trivet-token 600
    save "$site" /etc/credstore/trivet-site 600
    save "$artifact_key" /etc/trivet/artifact-keys/artifact.key.pem 644
    echo "Installing them."
    apt_install >"$packages/log" 2>&1 || fail "$(tail -n 20 "$packages/log")
The installation has failed. Remove the cause, and run this script again."
    # An agent that was already installed must read its new credentials.
    [ -z "$key$token$site" ] || systemctl restart trivet || true
    trivet status --wait leader --timeout 2m && return
    echo "Trivet is installed, but this box has no cluster yet. See journalctl -u trivet." >&2
    exit 3
}

# Nothing runs until the shell has read the whole script, so a download that breaks off does no harm. The commands must not read the
# shell's own input, which may be the script.
main "$@" </dev/null
