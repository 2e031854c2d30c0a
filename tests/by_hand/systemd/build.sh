#!/bin/bash
# Install qemu, and make the guest's disk in the folder STATE, with this clone's package on it.
#
#     build.sh STATE PYTHON
#
# The guest is set up like a user's GPU host: Debian 13 with systemd, logind, cgroups of version 2,
# tmux and Debian's torch, and with Ubuntu's settings. It needs root. PYTHON must have pip.
set -euo pipefail

state=$(realpath --canonicalize-missing "$1")
python=$2
here=$(realpath "$(dirname "$0")")
repository=$(realpath "$here/../../..")
root=$state/root
site_packages=/opt/venv/lib/python3.13/site-packages

install_debian() {
    apt-get update -qq
    apt-get install -qq --no-install-recommends -o DPkg::Lock::Timeout=300 \
        e2fsprogs iproute2 mmdebstrap openssh-client qemu-system-x86

    local packages=linux-image-cloud-amd64,systemd,systemd-sysv,udev,kmod,libpam-systemd,dbus
    packages+=,dbus-user-session,openssh-server,iproute2,procps,mount,tmux
    packages+=,python3-venv,python3-numpy,python3-torch
    rm -rf "$root"
    unshare --mount mmdebstrap --quiet --variant=apt --dpkgopt=force-unsafe-io \
        --include=$packages trixie "$root"
}

# torch and numpy are Debian's, so they are left out here.
install_requirements() {
    chroot "$root" python3 -m venv --without-pip --system-site-packages /opt/venv
    "$python" - "$repository/pyproject.toml" >"$state/requirements.txt" <<'PYTHON'
import sys, tomllib
with open(sys.argv[1], "rb") as file:
    requirements = tomllib.load(file)["project"]["dependencies"]
print("\n".join(line for line in requirements if not line.startswith(("torch", "numpy"))))
PYTHON
    "$python" -m pip install --quiet --root-user-action ignore --no-compile \
        --target "$root$site_packages" --python-version 3.13 --only-binary :all: \
        --constraint "$repository/constraints.txt" --requirement "$state/requirements.txt"
    cp "$root$site_packages/bin/py-spy" "$root/opt/venv/bin"
}

# The user `ml` is not root. The tests log in as either, and `ml` also logs in to the nodes.
make_users() {
    chroot "$root" useradd --create-home --uid 1000 --shell /bin/bash --password '*' ml
    rm -f "$state/key"
    ssh-keygen -q -t ed25519 -N '' -f "$state/key"
    install -D -m 600 "$state/key.pub" "$root/root/.ssh/authorized_keys"
    install -D -m 600 "$state/key.pub" "$root/home/ml/.ssh/authorized_keys"
    install -m 600 "$state/key" "$root/home/ml/.ssh/id_ed25519"
}

apply_ubuntus_settings() (
    cd "$root/etc"
    printf '%s\n' kernel.yama.ptrace_scope=1 fs.protected_{hardlinks,symlinks,fifos}=1 \
        fs.protected_regular=2 kernel.dmesg_restrict=1 >sysctl.d/site.conf
    echo '* soft nofile 1024' >security/limits.d/site.conf
    mkdir -p systemd/logind.conf.d
    printf '[Login]\nRemoveIPC=yes\n' >systemd/logind.conf.d/site.conf
    echo LANG=C.UTF-8 >environment
)

# node1 and node2 are addresses of the guest's loopback interface. The sshd of each has a host name
# of its own, since the launcher refuses one machine that is named twice.
configure_network() (
    cd "$root/etc"
    echo site >hostname
    printf '127.0.0.1 localhost\n127.0.1.1 site\n10.98.0.1 node1\n10.98.0.2 node2\n' >hosts
    printf '[Match]\nName=eth0\n[Network]\nAddress=10.0.2.15/24\n' >systemd/network/eth0.network
    printf '[Match]\nName=lo\n[Network]\nKeepConfiguration=yes\n' >systemd/network/lo.network
    printf 'Address=10.98.0.%s/32\n' 1 2 >>systemd/network/lo.network

    # The default exchange of keys takes seconds on an emulated processor.
    printf 'KexAlgorithms curve25519-sha256\nStrictHostKeyChecking no\nLogLevel ERROR\n' \
        >ssh/ssh_config
    echo 'ListenAddress 10.0.2.15' >ssh/sshd_config.d/site.conf
    grep -v ^Include ssh/sshd_config >ssh/node_config
    cat >systemd/system/node@.service <<'UNIT'
[Unit]
After=network.target ssh.service
[Service]
ExecStart=unshare --uts sh -c 'hostname node%i; \
    exec /usr/sbin/sshd -D -f /etc/ssh/node_config -o PidFile=none -o ListenAddress=10.98.0.%i'
KillMode=process
Restart=on-failure
RestartSec=3
[Install]
WantedBy=multi-user.target
UNIT
    chroot "$root" systemctl --quiet enable systemd-networkd node@1 node@2
    chroot "$root" systemctl --quiet mask tmp.mount systemd-networkd-wait-online \
        serial-getty@ttyS0 apt-daily.timer apt-daily-upgrade.timer
)

copy_code() {
    cp "$here"/programs/*.py "$root/home/ml"
    chown -R 1000:1000 "$root/home/ml"
    rm -rf "$root$site_packages/runtime"
    cp -r "$repository"/{runtime,peer_runtime.py} "$root$site_packages"
    chroot "$root" python3 -m compileall -q -x /tests/ $site_packages
    cat >"$root/opt/venv/bin/peer-runtime" <<'PYTHON'
#!/opt/venv/bin/python
import sys, peer_runtime
sys.exit(peer_runtime.main())
PYTHON
    chmod +x "$root/opt/venv/bin/peer-runtime"
    ln -sf /opt/venv/bin/peer-runtime "$root/usr/local/bin"
}

mkdir -p "$state"
if [ ! -e "$state/installed" ]; then
    install_debian
    install_requirements
    make_users
    touch "$state/installed"
fi
apply_ubuntus_settings
configure_network
copy_code
rm -f "$state/disk.img"
mke2fs -q -t ext4 -d "$root" "$state/disk.img" 4G
