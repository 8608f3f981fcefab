# One image for CPUs and GPUs; the host supplies only the driver.
#   docker build --tag elastic --build-arg ELASTIC_COMMIT="$(scripts/commit.sh)" .
# Add what your script imports with --build-arg PACKAGES="transformers trl".
FROM rust:1.95-bookworm AS build
RUN apt-get update \
    && apt-get install --yes --no-install-recommends python3-pip python3-venv \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
ARG ELASTIC_COMMIT=
RUN make wheel

FROM debian:bookworm-slim
# Without libibverbs and its drivers, NCCL falls back to TCP. For torch.compile and Triton kernels,
# add g++ and python3-dev.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends \
        ca-certificates ibverbs-providers libibverbs1 python3-venv tini \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --create-home --uid 1000 elastic
COPY --from=build /src/dist /opt/dist
ARG PACKAGES=
# The wheel has the engine's bindings for this torch. The image has no compiler to build others.
RUN python3 -m venv /opt/elastic \
    && /opt/elastic/bin/pip install --no-cache-dir /opt/dist/*.whl "torch==2.11.*" $PACKAGES \
    && ln -s /opt/elastic/bin/elastic /usr/local/bin/
ENV PATH=/opt/elastic/bin:$PATH
# GKE mounts the driver here.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64
ENV NVIDIA_DRIVER_CAPABILITIES=compute,utility
USER 1000
WORKDIR /home/elastic
EXPOSE 29400/tcp 29400/udp
ENTRYPOINT ["tini", "--", "elastic"]
