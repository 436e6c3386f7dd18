# A vllm-ascend image with yrnode as first process. Run this in the top directory of yrnode's source:
#   docker build -f packaging/container/Dockerfile -t yrnode:1 --build-arg BASE=IMAGE --build-arg ETCD=IMAGE .
# No image has been built with this file yet: see docs/not-verified.md.

# The full name of the vllm-ascend image for your NPUs. There is no default, because A2 and A3 need different ones.
ARG BASE
# An etcd image with etcd, etcdctl and etcdutl in /usr/local/bin. Use 3.5.37 or a later 3.5.
ARG ETCD

FROM ${ETCD} AS etcd

FROM ${BASE}
# Installed beside vLLM, because the KV connector and the worker must have the same version.
# For an existing cluster, name its release, because they cannot be mixed. Python 3.10 and glibc 2.34 get 0.8.1.
ARG DATASYSTEM="openyuanrong-datasystem>=0.8.1,!=0.9.*,<=0.10.1"
RUN python3 -m pip install --no-cache-dir "${DATASYSTEM}"
# For the port filter. vllm-ascend has images of Ubuntu and of openEuler.
RUN if command -v apt-get; then \
        apt-get update && apt-get install -y --no-install-recommends nftables && rm -rf /var/lib/apt/lists/*; \
    else \
        dnf install -y nftables && dnf clean all; \
    fi
COPY --from=etcd /usr/local/bin/etcd /usr/local/bin/etcdctl /usr/local/bin/etcdutl /usr/local/bin/
# A separate virtual environment, so that vLLM's packages do not change.
COPY pyproject.toml README.md LICENSE /opt/yrnode-source/
COPY config /opt/yrnode-source/config
COPY packaging /opt/yrnode-source/packaging
COPY docs /opt/yrnode-source/docs
COPY systemd /opt/yrnode-source/systemd
COPY yrnode /opt/yrnode-source/yrnode
RUN python3 -m venv /opt/yrnode \
    && /opt/yrnode/bin/pip install --no-cache-dir --require-hashes -r /opt/yrnode-source/packaging/requirements/base.txt \
    && /opt/yrnode/bin/pip install --no-cache-dir --no-deps /opt/yrnode-source \
    && ln -s /opt/yrnode/bin/yrnode /usr/bin/yrnode \
    && mkdir -p /etc/yrnode /var/lib/yrnode /var/log/yrnode

# Do not wrap this in a shell: a shell does not forward SIGTERM, so "docker stop" would kill all components.
# Without a shell, .bashrc of the image has no effect. Name scripts such as CANN's set_env.sh under env_from in the
# cluster file.
ENTRYPOINT ["/usr/bin/yrnode", "run", "--init"]
# Removes the command of the base image, which would become arguments of "yrnode run".
CMD []
STOPSIGNAL SIGTERM
# Docker only shows the result. Do not restart the container because of it: yrnode restarts what has failed.
HEALTHCHECK --interval=30s --timeout=10s --start-period=3m --retries=3 CMD ["/usr/bin/yrnode", "probe", "live"]
