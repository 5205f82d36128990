#!/bin/sh
# Sets up this box from the directory `trivet` on its card, which `trivet card` has written.
#
#   card.sh import    moves the files from the card into the system. It runs early in each boot
#   card.sh finish    installs the card's packages, and writes status.txt to the card. It fails, and is retried, until the box works
set -eu

# The first is the boot partition of a Raspberry Pi. The second is that of Trivet's image, or a CIDATA drive.
card=/boot/firmware/trivet
[ -d $card ] || card=/boot/card/trivet
[ -d $card ] || exit 0

# Anyone can read the card, so a file is erased there once the system has it. It is renamed first, so that a power cut during the erasure
# cannot leave garbage for the next boot to import.
take() {
    [ -e "$card/$1" ] || return 0
    install -D -m "$3" "$card/$1" "$2"
    sync --file-system "$2"
    mv "$card/$1" "$card/$1.taken"
}

# A failure here must not stop the setup, because another link may work.
apply_network() {
    [ -e /etc/trivet/network.yaml ] || return 0
    # These settings replace those of cloud-init, and the copies that NetworkManager has made of them.
    rm -f /etc/netplan/90-NM-*.yaml
    install -m 600 /etc/trivet/network.yaml /etc/netplan/50-cloud-init.yaml
    sync --file-system /etc/netplan
    # Raspberry Pi OS starts with its radio off. Other systems may lack these programs.
    if grep -q wifis: /etc/trivet/network.yaml; then { rfkill unblock wifi; nmcli radio wifi on; } 2>/dev/null || true; fi
    netplan apply || true
}

# Replaces only one setting, because someone may have changed the others on the box.
apply_boxes() {
    [ -e $card/boxes ] || return 0
    settings=/etc/trivet/trivet.yaml
    { grep -sv '^bootstrap-expect:' $settings || true; echo "bootstrap-expect: $(tr -cd 0-9 <$card/boxes)"; } >$settings.new
    sync $settings.new
    mv $settings.new $settings
    sync --file-system $settings
    mv $card/boxes $card/boxes.taken
}

import() {
    # cloud-init has read its copy of the network settings by now.
    if cmp -s $card/network.yaml $card/../network-config; then mv $card/../network-config $card/network-config.taken; fi
    take trivet-key /etc/credstore/trivet-key 600
    take trivet-token /etc/credstore/trivet-token 600
    take trivet-site /etc/credstore/trivet-site 600
    take console-password /etc/credstore/console-password 600
    take trivet.yaml /etc/trivet/trivet.yaml 644
    apply_boxes
    take hostname /etc/trivet/hostname 644
    take artifact.key.pem /etc/trivet/artifact-keys/artifact.key.pem 644
    take authorized_keys /root/.ssh/authorized_keys 600
    take network.yaml /etc/trivet/network.yaml 600
    # Raspberry Pi OS rewrites netplan's files at each boot, so a power cut can leave them empty.
    if [ -e $card/network.yaml.taken ] || find /etc/netplan -name '90-NM-*' -empty 2>/dev/null | grep -q .; then apply_network; fi
    for file in "$card"/*.taken; do
        [ -e "$file" ] || continue
        sync --file-system $card
        shred --iterations=1 --remove=unlink "$file"
    done
}

# Writes the status file: a summary $1, and the details $2. The file is rewritten only for a new summary, because FAT has no journal.
report() {
    echo "$1"
    [ "$(head -n 1 $card/status.txt 2>/dev/null)" != "$1" ] || return 0
    printf '%s\n\n%s\n\nWritten at %s by the clock of the box.\n' "$1" "$2" "$(date -u '+%F %T UTC')" >$card/status.txt
    sync --file-system $card
}

# Runs a command. If it fails, reports the summary $1 with the end of the command's output, and exits.
check() {
    summary=$1
    shift
    output=$("$@" 2>&1) && return
    report "FAILED: $summary" "$(echo "$output" | tail -n 20)"
    exit 1
}

has_imported() {
    ! systemctl --quiet is-failed trivet-card || { journalctl --boot --identifier=card.sh --output=cat && false; }
}

has_address() {
    for _ in $(seq 60); do
        # The pods' bridge does not count.
        if ip -4 -brief address show scope global | grep -qv '^trivet0 '; then return 0; fi
        sleep 1
    done
    journalctl --boot --identifier=card.sh --output=cat
    ip -brief address
    echo "Check the cable and the DHCP server. To change the network settings, run trivet card again."
    return 1
}

install_packages() {
    # A power cut may have interrupted the previous attempt.
    dpkg --force-confold --configure --pending || true
    set -- $card/packages/trivet-kubernetes_*
    if [ -e "$1" ]; then set --; else set -- --no-kubernetes; fi
    # With exit code 3, the packages are installed.
    sh $card/packages/install.sh "$@" || [ $? = 3 ]
}

# True if the agent runs, but has neither found a cluster nor enough new boxes to create one.
lacks_boxes() {
    ! trivet status --wait leader --timeout 20s >/dev/null 2>&1 && trivet status 2>&1 | grep -q '^waiting: too few nodes'
}

agent_runs() {
    trivet status --wait leader --timeout 2m || { journalctl --unit=trivet --lines=10 --output=cat && false; }
}

wants_kubernetes() {
    [ -d /usr/lib/trivet/kubernetes ] && ! trivet config show | grep -Eq '^kubernetes +(off|vote) *$'
}

finish() {
    ! grep -qs '^OK' $card/status.txt || return 0
    grep -Eqs '^(FAILED|WAITING)' $card/status.txt || report "STARTED: The box is setting itself up." "If it was switched off early, it continues at the next boot."
    check "The files on this card cannot be applied." has_imported
    check "This box has no network address." has_address
    if [ -d $card/packages ]; then
        check "The packages cannot be installed." install_packages
        sync
        mv $card/packages $card/installed
        sync --file-system $card
    fi
    rm -rf $card/installed
    if lacks_boxes; then
        report "WAITING: This box has not found the other boxes of its site." "$(trivet status 2>&1)"
        exit 1
    fi
    check "The agent does not run, or has not found its cluster." agent_runs
    if [ -e /etc/credstore/trivet-site ]; then check "The site cannot reach head office." trivet status --wait fleet --timeout 2m; fi
    if wants_kubernetes; then check "Kubernetes is not ready." trivet status --wait kubernetes --timeout 5m; fi
    report "OK: This box is set up." "$(trivet status 2>&1)"
}

case ${1:-} in
import | finish) "$1" ;;
*) echo "usage: card.sh import|finish" >&2 && exit 2 ;;
esac
