#!/bin/bash
# Install qemu, and make the guests' disk in the folder STATE, with this clone's package on it.
#
#     build.sh STATE PYTHON
#
# The guests run Debian 13. It needs root and Debian, and PYTHON must have pip.
set -euo pipefail

state=$(realpath --canonicalize-missing "$1")
python=$2
here=$(realpath "$(dirname "$0")")
repository=$(realpath "$here/../../..")
root=$state/root
home=$root/export/home/ml
site_packages=$home/venv/lib/python3.13/site-packages

# The kernel and the NFS server go only into the guests' root, so the machine gains no service.
install_debian() {
    apt-get update -qq
    apt-get install -qq --no-install-recommends -o DPkg::Lock::Timeout=300 \
        e2fsprogs iproute2 mmdebstrap openssh-client qemu-system-x86

    local packages=linux-image-cloud-amd64,nfs-kernel-server,iproute2,openssh-server,python3-venv
    packages+=,mount,procps
    rm -rf "$root"
    unshare --mount mmdebstrap --quiet --variant=apt --dpkgopt=force-unsafe-io \
        --include=$packages trixie "$root"
    chroot "$root" useradd --uid 1000 --shell /bin/bash --password '*' ml
}

configure_guests() {
    install "$here/init.sh" "$root/init.sh"
    printf '127.0.0.1 localhost\n10.99.0.10 login\n10.99.0.11 node1\n10.99.0.12 node2\n' \
        >"$root/etc/hosts"
    echo 'hosts: files' >"$root/etc/nsswitch.conf"
    echo '/export/home 10.99.0.0/24(rw,sync,root_squash,no_subtree_check)' >"$root/etc/exports"

    # The default exchange of keys takes seconds on an emulated processor.
    printf 'UsePAM no\nKexAlgorithms curve25519-sha256\n' >"$root/etc/ssh/sshd_config"
    echo 'SetEnv PATH=/home/ml/venv/bin:/usr/bin LANG=C.UTF-8' >>"$root/etc/ssh/sshd_config"
    printf 'StrictHostKeyChecking no\nLogLevel ERROR\n' >"$root/etc/ssh/ssh_config"
}

# The home has the key for ssh, and a virtual environment with the package's requirements.
make_home() {
    chroot "$root" python3 -m venv --without-pip /home/ml/venv
    mkdir -p "$root/export/home"
    mv "$root/home/ml" "$home"

    mkdir "$home/.ssh"
    ssh-keygen -q -t ed25519 -N '' -f "$home/.ssh/id_ed25519"
    cp "$home/.ssh/id_ed25519.pub" "$home/.ssh/authorized_keys"
    cp "$home/.ssh/id_ed25519" "$state/key"

    # torch is left out, since an emulated processor is too slow to import it.
    "$python" - "$repository/pyproject.toml" >"$state/requirements.txt" <<'PYTHON'
import sys, tomllib
with open(sys.argv[1], "rb") as file:
    requirements = tomllib.load(file)["project"]["dependencies"]
print("\n".join(line for line in requirements if not line.startswith("torch")))
PYTHON
    "$python" -m pip install --quiet --root-user-action ignore --target "$site_packages" \
        --no-compile --python-version 3.13 --only-binary :all: \
        --constraint "$repository/constraints.txt" --requirement "$state/requirements.txt"
}

copy_code() {
    cp "$here"/programs/*.py "$home"
    rm -rf "$site_packages/runtime"
    cp -r "$repository"/{runtime,peer_runtime.py} "$site_packages"
    chroot "$root" python3 -m compileall -q -s /export -p / "${site_packages#"$root"}"
    cat >"$home/venv/bin/peer-runtime" <<'PYTHON'
#!/home/ml/venv/bin/python
import sys, peer_runtime
sys.exit(peer_runtime.main())
PYTHON
    chmod +x "$home/venv/bin/peer-runtime"
    chown -R 1000:1000 "$home"
}

mkdir -p "$state"
if [ ! -e "$state/installed" ]; then
    install_debian
    make_home
    touch "$state/installed"
fi
configure_guests
copy_code
rm -f "$state/disk.img"
mke2fs -q -t ext4 -d "$root" "$state/disk.img" 2G
