#!/bin/bash
# Install Kubernetes in the folder STATE, and build the image of examples/clusters/Dockerfile there.
#
#     build.sh STATE
#
# It needs root, Debian 12 and micromamba.
set -euo pipefail

state=$(realpath --canonicalize-missing "$1")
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

# Make a stand-in for the Dockerfile's base, so that no image is pulled. Give it conda-forge's Python
# and CPU build of torch, since pip would download gigabytes of CUDA.
build_base_image() {
    [ ! -e "$state/pause.tar" ] || return 0
    local root=$state/base
    rm -rf "$root"
    unshare --mount mmdebstrap --quiet --variant=apt --dpkgopt=force-unsafe-io \
        --include=ca-certificates bookworm "$root"
    micromamba create --yes --quiet --prefix "$root/usr/local/conda" \
        --relocate-prefix /usr/local/conda --override-channels -c conda-forge \
        python=3.12 'pytorch=2.13.0=cpu_mkl*' pip

    # pip in the image must trust the index that the machine's pip trusts.
    cp /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/"
    printf '[global]\ncert = /etc/ssl/certs/ca-certificates.crt\n' >"$root/etc/pip.conf"

    local container
    container=$(run_buildah from scratch)
    run_buildah copy --quiet "$container" "$root" /
    run_buildah config --env PATH=/usr/local/conda/bin:/usr/sbin:/usr/bin --env LANG=C.UTF-8 \
        --cmd "sleep infinity" "$container"
    run_buildah commit --quiet --rm "$container" docker.io/library/python:3.14-slim
    rm -rf "$root"

    # Kubernetes needs an image that only sleeps, to hold the namespaces of each pod.
    save_image docker.io/library/python:3.14-slim pause
}

build_example_image() {
    run_buildah build --layers --isolation chroot --pull-never --format docker \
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
