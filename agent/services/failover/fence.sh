#!/bin/bash
# The fence. It runs as root, and stops the pods and releases the site address when their leases expire, even if the agent has died.
# The proof that an exclusive pod never runs twice is at the top of agent/services/failover/lease.ts.
#
#   fence.sh                 enforces the leases
#   fence.sh KUBELET FLAG... waits for a lease, and then becomes the kubelet
#
# The agent renews two files. END is in hundredths of a second of /proc/uptime.
#
#   pods.lease      END UID...           after END, the kubelet and all pods but these are killed
#   address.lease   END ADDRESS DEVICE   until END, the box has this address
#
# The agent is not trusted. The fence follows no symbolic link in the agent's directory, and changes only addresses that it added itself.
shopt -s globstar nullglob
AGENT=/run/trivet
# The fence's own copy of the current lease is kept here, so it survives the removal of the agent's directory and a restart of this script.
OWN=/run/trivet-fence

read_clock() { read -r now _ < /proc/uptime; now=$((10#${now/./})); }
# Sleeps without starting a process, because the fence must still work when the disk has failed or memory has run out.
exec 3<> <(:)
SHORT=0.2 LONG=0.8
nap() { read -rt "${1:-$SHORT}" -u 3 || true; }
read_line() { [[ -f $1 && ! -L $1 ]] && read -t 1 -rn 8192 line < "$1" || line=''; }
# Parses the line into BASH_REMATCH, if it has the form $1. That costs far more than reading, so the loops parse only a line that is new.
is_lease() { [[ $line =~ ^(0|[1-9][0-9]{0,14})$1$ ]]; }
read_lease() { read_line "$1"; is_lease "$2"; }
PODS='(( [0-9a-f-]+)*)'

# Kills the pods, but first the kubelet, which would restart them. Succeeds only if there was nothing left to kill.
stop_pods() {
  local found=0 pid name procs uid
  # Trivet's Kubernetes has been stopped. Any remaining pods are not ours.
  [[ -e /run/trivet-kubernetes/box.json ]] || return 0
  read -r pid < $OWN/kubelet.pid && read -r name < "/proc/$pid/comm" && [[ $name == kubelet ]] && kill -KILL "$pid" && found=1
  for procs in /sys/fs/cgroup/{,memory/}kubepods*/**/cgroup.procs; do
    [[ ${procs//_/-} =~ pod([0-9a-f-]{32,36}) ]] && uid=${BASH_REMATCH[1]} && [[ $spared != *$uid* ]] || continue
    while read -r pid; do ((pid > 0)) && kill -KILL "$pid"; found=1; done < "$procs"
  done
  return $found
} 2> /dev/null # A process may end while it is being inspected.

keep_pods() {
  local end='' spared known='' offered=() logged='' pause=$SHORT
  read_lease $OWN/pods.lease "$PODS" && end=${BASH_REMATCH[1]} spared=${BASH_REMATCH[2]}
  while nap $pause; do
    read_line $AGENT/pods.lease
    if [[ $line != "$known" ]]; then
      known=$line offered=()
      is_lease "$PODS" && offered=("${BASH_REMATCH[@]}")
    fi
    # Read the clock after the file, so that an expired lease is always enforced before the next one is accepted.
    read_clock
    if [[ $end ]] && ((now >= end)) && ! stop_pods; then
      [[ $logged == "$end" ]] || echo "Lease expired: killing the kubelet and the exclusive pods."
      logged=$end
    elif ((${offered[1]:-0} > now && offered[1] != ${end:-0})); then
      end=${offered[1]} spared=${offered[2]}
      # Overwrite the file in place, so that a reader never finds it empty. Only the first line counts.
      echo "${offered[0]}" 1<> $OWN/pods.lease
    fi
    # A long nap ends well before the lease, so it never delays a kill.
    ((${end:-0} - now > 200)) && pause=$LONG || pause=$SHORT
  done
}

# Succeeds if address $1 is on a network of device $2, and is neither this box's own, nor a broadcast address, nor a router's.
is_free() {
  [[ $(ip -4 route show match "$1" dev "$2" scope link) == *[0-9]/[0-9]* ]] &&
    [[ -z $(ip -4 route show table local match "$1"; ip -4 route show table all via "$1") ]]
}

# The kernel removes the address when its lifetime ends. It is added as a /32, so the box never uses it as a source address.
keep_address() {
  local known='' held='' refused='' pause=$SHORT wanted left end address device byte='(0|[1-9][0-9]{0,2})'
  [[ -f $OWN/address ]] && read -r held < $OWN/address
  while nap $pause; do
    # The file is deleted when the agent exits, which releases the address. It exists on every box that may have to take the address over.
    read_line $AGENT/address.lease
    [[ $line ]] && pause=$SHORT || pause=$LONG
    [[ $line != "$known" ]] || continue
    known=$line
    is_lease " ($byte(\.$byte){3}) ([[:alnum:]_.-]{1,15})" || line=''
    read_clock
    end=0
    [[ $line ]] && end=${BASH_REMATCH[1]} address=${BASH_REMATCH[2]} device=${BASH_REMATCH[6]}
    left=$(((end - now) / 100)) wanted=''
    ((left > 0)) && wanted="$address/32 dev $device"
    if [[ $held != "$wanted" ]]; then
      # It may have expired already.
      [[ $held ]] && ip address delete $held 2> /dev/null
      if [[ $wanted ]] && ! is_free "$address" "$device"; then
        [[ $refused == "$wanted" ]] || echo "$address was rejected: not a free address on any network of $device."
        refused=$wanted wanted=''
      fi
      held=$wanted
      echo "$held" > $OWN/address
    fi
    # Send a gratuitous ARP on every renewal: the former holder may have answered ARP requests for the address since the last one.
    [[ $held ]] && ip address replace $held valid_lft $left preferred_lft $left &&
      (arping -q -U -c 1 -I "$device" "$address" &)
  done
}

if (($# > 0)); then
  until read_lease $OWN/pods.lease "$PODS" && read_clock && ((now < BASH_REMATCH[1])); do nap; done
  echo $$ > $OWN/kubelet.pid && exec "$@" 3<&-
  exit 1
fi
mkdir -p $OWN
keep_pods & pods=$!
keep_address &
wait -n $pods $!
exit 1
