# Build this in the repository's folder:
#
#     docker build -f examples/clusters/Dockerfile -t registry.example.com/train:1 .
#
# Any image with Python 3.11 or newer can be the base. It needs no ssh, Slurm or MPI.
FROM python:3.12-slim

# NCCL needs the verbs libraries for RDMA, and torch.compile needs a compiler.
RUN apt-get update \
    && apt-get install -y --no-install-recommends g++ ibverbs-providers libibverbs1 \
    && rm -rf /var/lib/apt/lists/*

# This also installs torch, whose wheels bring CUDA and NCCL.
COPY pyproject.toml constraints.txt README.md LICENSE peer_runtime.py /src/
COPY runtime /src/runtime
RUN pip install --no-cache-dir -c /src/constraints.txt /src

# Put your own code here.
WORKDIR /app
COPY examples/fsdp/train.py /app/
