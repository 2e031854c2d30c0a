#!/bin/bash
# Install Kubernetes in the folder STATE, and build the image of examples/clusters/Dockerfile there.
#
#     build.sh STATE SITE_PACKAGES
#
# It needs root, Debian 12 and micromamba. SITE_PACKAGES must have torch for Python 3.11.
set -euo pipefail

state=$(realpath --canonicalize-missing "$1")
site_packages=$2
repository=$(realpath "$(dirname "$0")/../../..")
kubernetes_version=1.34

install_programs() {
    [ ! -e "$state/installed" ] || return 0
    apt-get update -qq
    apt-get install -qq --no-install-recommends -o DPkg::Lock::Timeout=300 \
        buildah iproute2 iptables mmdebstrap openssl

    # The daemons are only unpacked, so that the machine gains no service.
    mkdir -p "$state/debs"
    cd "$state/debs"
    apt-get download -qq containerd containernetworking-plugins runc
    for package in *.deb; do
        dpkg --extract "$package" "$state/debian"
    done

    micromamba create --yes --quiet --prefix "$state/conda" --override-channels -c conda-forge \
        coredns etcd kubernetes-{client,node,server}=$kubernetes_version
    touch "$state/installed"
}

# Whatever buildah mounts ends with the command.
run_buildah() {
    unshare --mount buildah --root "$state/buildah" --runroot "$state/buildah-run" \
        --storage-driver overlay "$@"
}

# Make a stand-in for the Dockerfile's base from Debian's Python, so that no image is pulled.
build_base_image() {
    [ ! -e "$state/pause.tar" ] || return 0
    local root=$state/base
    rm -rf "$root"
    unshare --mount mmdebstrap --quiet --variant=apt --dpkgopt=force-unsafe-io \
        --include=ca-certificates,python-is-python3,python3-pip bookworm "$root"
    rm "$root/usr/lib/python3.11/EXTERNALLY-MANAGED"

    # pip in the image must trust the index that the machine's pip trusts.
    cp /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/"
    printf '[global]\ncert = /etc/ssl/certs/ca-certificates.crt\n' >"$root/etc/pip.conf"

    # pip would download gigabytes of CUDA. So the image finds torch and its requirements, and
    # nothing else, in SITE_PACKAGES, which the build and the pods mount at /opt/site-packages.
    local packages='torch|torchgen|functorch|filelock|fsspec|jinja2|markupsafe|mpmath|networkx'
    packages+='|setuptools|sympy|typing_extensions'
    mkdir -p "$root"/opt/{site-packages,torch} "$root/usr/local/lib/python3.11/dist-packages"
    echo /opt/torch >"$root/usr/local/lib/python3.11/dist-packages/torch.pth"
    for name in $(ls "$site_packages" | grep -iE "^($packages)(-.*-info|\.py)?$"); do
        ln -s "/opt/site-packages/$name" "$root/opt/torch/"
    done

    local container
    container=$(run_buildah from scratch)
    run_buildah copy --quiet "$container" "$root" /
    run_buildah config --env PATH=/usr/local/bin:/usr/sbin:/usr/bin --env LANG=C.UTF-8 \
        --cmd "sleep infinity" "$container"
    run_buildah commit --quiet --rm "$container" docker.io/library/python:3.14-slim
    rm -rf "$root"

    # Kubernetes needs an image that only sleeps, to hold the namespaces of each pod.
    save_image docker.io/library/python:3.14-slim pause
}

build_example_image() {
    run_buildah build --layers --isolation chroot --pull-never --format docker \
        --volume "$site_packages:/opt/site-packages:ro" \
        --file "$repository/examples/clusters/Dockerfile" --tag train "$repository"
    save_image train train
}

save_image() {
    local image=$1 name=$2
    rm -f "$state/$name.tar"
    run_buildah push --quiet "$image" "docker-archive:$state/$name.tar:registry.example.com/$name:1"
}

mkdir -p "$state"
install_programs
build_base_image
build_example_image
