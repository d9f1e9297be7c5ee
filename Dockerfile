# An image for every node of a Ray cluster, with Quorum and its pinned dependencies. See docs/how-to/use-a-cluster.md.
#
#   docker build --tag quorum:VERSION .                              for NVIDIA GPUs
#   docker build --tag quorum:VERSION-cpu --build-arg STACK=cpu .    for CPUs
#
# The CUDA libraries come from PyTorch's wheels, so no CUDA base image is needed. The host provides the driver.
FROM python:3.11-slim-bookworm

ARG STACK=cuda

# Triton compiles a C module when a GPU generates its first token. The base image has Python's headers.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends gcc libc6-dev \
    && rm -rf /var/lib/apt/lists/*

COPY . /opt/quorum
WORKDIR /opt/quorum
ENV PIP_NO_CACHE_DIR=1 UV_NO_CACHE=1
RUN python -m pip install . && quorum install "$STACK" --yes

# Some Kubernetes providers mount the NVIDIA driver under /usr/local/nvidia.
ENV NVIDIA_DRIVER_CAPABILITIES=compute,utility \
    LD_LIBRARY_PATH=/usr/local/nvidia/lib64 \
    PATH=$PATH:/usr/local/nvidia/bin

# Leave the source tree, so that Python imports the installed package.
WORKDIR /workspace
CMD ["quorum", "doctor"]
