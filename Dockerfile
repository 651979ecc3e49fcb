# Builds the single image that runs every Curve component: `docker build .`
# The build secrets are optional. They supply apt sources, pip configuration and CA certificates on machines that cannot
# reach the public repositories. They are mounted only while a step runs and never become part of a layer.
ARG BASE=python:3.14-slim-trixie

FROM ${BASE} AS runtime
ENV PATH=/opt/curve/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    PYTHONUNBUFFERED=1
# Tools for the volume host, chunkserver and CSI node plugin: mkfs, fsck, blkid, losetup, mount, fusermount3.
RUN --mount=type=secret,id=apt,target=/etc/apt/sources.list.d/build.sources \
    apt-get update \
    && apt-get install -y --no-install-recommends e2fsprogs fuse3 mount util-linux xfsprogs \
    && rm -rf /var/lib/apt/lists/* /var/cache/apt/*.bin /var/log/apt /var/log/dpkg.log \
    && useradd --uid 10001 --no-create-home --home-dir / --shell /usr/sbin/nologin curve

# The image for test pods, with fio, Python and common command-line tools.
FROM runtime AS workload
RUN --mount=type=secret,id=apt,target=/etc/apt/sources.list.d/build.sources \
    apt-get update \
    && apt-get install -y --no-install-recommends fio iproute2 procps \
    && rm -rf /var/lib/apt/lists/* /var/cache/apt/*.bin /var/log/apt /var/log/dpkg.log
CMD ["sleep", "infinity"]

# The image of the chart curve-postgres: PostgreSQL and Patroni. The user has the ID that CloudNativePG expects.
FROM runtime AS postgres
RUN --mount=type=secret,id=apt,target=/etc/apt/sources.list.d/build.sources \
    groupadd --non-unique --gid 26 postgres \
    && useradd --system --uid 26 --gid postgres --home-dir /var/lib/postgresql postgres \
    && mkdir /etc/postgresql-common && echo 'create_main_cluster = false' > /etc/postgresql-common/createcluster.conf \
    && apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends postgresql-17 \
    && rm -rf /etc/ssl/private/* /var/lib/apt/lists/* /var/cache/apt/*.bin /var/log/apt /var/log/dpkg.log
COPY requirements.patroni.lock /opt/patroni/
RUN --mount=type=secret,id=pip,target=/etc/pip.conf --mount=type=secret,id=ca,target=/run/build-ca.crt \
    python3 -m venv /opt/patroni \
    && /opt/patroni/bin/pip install --no-cache-dir --require-hashes --no-deps -r /opt/patroni/requirements.patroni.lock
ENV PATH=/opt/patroni/bin:/usr/lib/postgresql/17/bin:${PATH}
# Programs such as mount and fusermount3 must not give the database's user the rights of root.
RUN find /usr -type f -perm /6000 -exec chmod a-s {} +
USER 26:26

# The image of the chart curve-mariadb: MariaDB and its Prometheus exporter.
FROM runtime AS mariadb
RUN --mount=type=secret,id=apt,target=/etc/apt/sources.list.d/build.sources \
    apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends \
       mariadb-server-core mariadb-client prometheus-mysqld-exporter \
    && rm -rf /var/lib/apt/lists/* /var/cache/apt/*.bin /var/log/apt /var/log/dpkg.log
RUN find /usr -type f -perm /6000 -exec chmod a-s {} +
USER 999:999

# Install the locked dependencies, including the extra `server`, into a virtual environment. pip is removed afterwards.
# The generated classes of the Kubernetes client are most of the code but are hardly used, so they get no bytecode.
FROM runtime AS environment
COPY requirements.runtime.lock /opt/curve/
RUN --mount=type=secret,id=pip,target=/etc/pip.conf --mount=type=secret,id=ca,target=/run/build-ca.crt \
    python3 -m venv /tmp/pip \
    && python3 -m venv --without-pip /opt/curve \
    && /tmp/pip/bin/pip --python /opt/curve/bin/python install --no-cache-dir --no-compile --require-hashes --no-deps \
       -r /opt/curve/requirements.runtime.lock \
    && python3 -m compileall -q -x '/kubernetes/(aio/)?client/(api|models)/[a-z]' /opt/curve/lib \
    && rm -rf /tmp/pip

# Build tools for compiling the data path: a C compiler and the locked development dependencies.
FROM environment AS tools
RUN --mount=type=secret,id=apt,target=/etc/apt/sources.list.d/build.sources \
    apt-get update \
    && apt-get install -y --no-install-recommends gcc libc6-dev \
    && { test -e "$(python3 -c 'import sysconfig; print(sysconfig.get_path("include"))')/Python.h" \
         || apt-get install -y --no-install-recommends libpython3-dev; } \
    && rm -rf /var/lib/apt/lists/*
COPY requirements.lock /build/
RUN --mount=type=secret,id=pip,target=/etc/pip.conf --mount=type=secret,id=ca,target=/run/build-ca.crt \
    python3 -m venv /build/venv \
    && /build/venv/bin/pip install --no-cache-dir --require-hashes --no-deps -r /build/requirements.lock

# Build the Curve wheel. `--build-arg COMPILE=0` skips compilation.
FROM tools AS build
ARG COMPILE=1
WORKDIR /build/source
COPY pyproject.toml setup.py README.md ./
COPY storage_daemon storage_daemon
COPY operator operator
COPY csi csi
COPY docs docs
RUN CURVE_COMPILE=${COMPILE} /build/venv/bin/pip wheel --no-deps --no-index --no-build-isolation \
    --wheel-dir /build/wheels .

# To use a prebuilt wheel and skip the two stages above, override this stage with `--build-context wheels=DIRECTORY`.
FROM scratch AS wheels
COPY --from=build /build/wheels /

# Install only Curve, into an empty environment at the same path.
FROM runtime AS product
RUN python3 -m venv /build/pip && python3 -m venv --without-pip /opt/curve
COPY --from=wheels / /build/wheels/
RUN /build/pip/bin/pip --python /opt/curve/bin/python install --no-deps --no-index /build/wheels/*.whl

FROM environment AS curve
# `kubectl curve migrate` copies files with rsync.
RUN --mount=type=secret,id=apt,target=/etc/apt/sources.list.d/build.sources \
    apt-get update \
    && apt-get install -y --no-install-recommends rsync \
    && rm -rf /var/lib/apt/lists/* /var/cache/apt/*.bin /var/log/apt /var/log/dpkg.log
# This is the only layer that changes when Curve's source code changes.
COPY --from=product /opt/curve /opt/curve
# The pods that need root ask for it.
USER 10001:10001
CMD ["curve", "--help"]
