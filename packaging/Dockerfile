# `cargo xtask dist` copies this file next to the binary. In that directory, run: docker build -t tenure .
FROM debian:12-slim
# The CA certificates are needed for TLS connections to feeds and databases.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/* \
    && install -d -o 7070 -g 7070 -m 700 /var/lib/tenure
COPY tenure /usr/local/bin/
COPY LICENSE THIRD-PARTY-NOTICES /usr/share/doc/tenure/
# Fail the build if the binary needs a newer C library than this image has.
RUN tenure --version
USER 7070:7070
ENV TENURE_DATA=/var/lib/tenure
# ECS copies this directory's owner to a mounted volume only if the volume is declared here. With a read-only root file
# system, the node needs that volume to write its data and its spool.
VOLUME ["/var/lib/tenure"]
WORKDIR /var/lib/tenure
# This checks liveness, not readiness. Docker Swarm hides a container from its peers until it is healthy, but servers
# need their peers to become ready. ECS and Kubernetes ignore this line. The files in deploy/ check readiness.
HEALTHCHECK --start-period=30s CMD ["tenure", "health"]
ENTRYPOINT ["tenure"]
CMD ["up"]
