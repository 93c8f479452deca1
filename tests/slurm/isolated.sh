#!/usr/bin/env bash
# Runs a command as root with SLURM installed, on Debian or Ubuntu. It gets a network of its own that
# has only a loopback, with the hosts n1 and n2, and all its processes end with it.
set -euo pipefail
[ "$(id -u)" = 0 ] || exec sudo bash "$0" "$@"
export PATH=$PATH:/usr/sbin:/sbin

for program in slurmctld slurmd sbatch munged ip; do
    if ! command -v $program > /dev/null; then
        echo "installing SLURM"
        apt-get -qq update
        DEBIAN_FRONTEND=noninteractive apt-get -qq install --no-install-recommends \
            slurmctld slurmd slurm-client munge iproute2 > /dev/null
    fi
done

inside() {
    set -e
    hostname n1
    ip link set lo up
    ip address add 127.0.0.2/8 dev lo  # without a second address, getaddrinfo finds none
    hosts=$(mktemp)
    printf '127.0.0.1 localhost n1\n127.0.0.2 n2\n' > "$hosts"
    chmod 644 "$hosts"
    mount --bind "$hosts" /etc/hosts  # in this mount namespace only
    rm "$hosts"
    SLURM_TEST_IS_ISOLATED=1 "$@" &  # this shell stays the first process, which reaps orphans
    wait $!
}
export -f inside
exec unshare --net --uts --mount --pid --mount-proc --fork --kill-child bash -c 'inside "$@"' bash "$@"
