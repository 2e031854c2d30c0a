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

# This also installs torch, whose wheels bring CUDA and NCCL. A base image that has its own torch,
# such as NVIDIA's, AMD's or vLLM's, keeps it and its libraries, which our pins would replace.
COPY pyproject.toml constraints.txt README.md LICENSE peer_runtime.py /src/
COPY runtime /src/runtime
RUN if pip show -qq torch; then pip install --no-cache-dir /src; \
    else pip install --no-cache-dir -c /src/constraints.txt /src; fi

# Put your own code here.
WORKDIR /app
COPY examples/fsdp/train.py /app/
