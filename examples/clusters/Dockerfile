# Build this in the repository's folder:
#
#     docker build -f examples/clusters/Dockerfile -t registry.example.com/train:1 .
#
# Any image with Python 3.12 or newer can be the base. It needs no ssh, Slurm or MPI.
FROM python:3.14-slim

# NCCL needs the verbs libraries for RDMA, and torch.compile needs a compiler. A base image
# that has them keeps its own versions.
RUN apt-get update \
    && apt-get install -y --no-install-recommends --no-upgrade g++ ibverbs-providers libibverbs1 \
    && rm -rf /var/lib/apt/lists/*

# This also installs torch, whose wheels bring CUDA and NCCL. A base image that has its own torch,
# such as NVIDIA's, AMD's or vLLM's, pins that torch in place of our pins. pip then upgrades only
# libraries that are older than pyproject.toml allows, and fails if torch itself is too old.
COPY pyproject.toml constraints.txt README.md LICENSE peer_runtime.py /src/
COPY runtime /src/runtime
RUN if pip show -qq torch; then pip list --format=freeze | grep '^torch==' > /src/constraints.txt; fi \
    && pip install --no-cache-dir -c /src/constraints.txt /src

# Put your own code here.
WORKDIR /app
COPY examples/fsdp/train.py /app/
