# `cargo xtask dist` puts this beside the program: docker build -t tenure .
FROM debian:12-slim
# The authorities are for feeds and databases that speak TLS.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/* \
    && install -d -o 7070 -g 7070 -m 700 /var/lib/tenure
COPY tenure /usr/local/bin/
COPY LICENSE THIRD-PARTY-NOTICES /usr/share/doc/tenure/
# A program that was built on a newer system than this one does not start here.
RUN tenure --version
USER 7070:7070
ENV TENURE_DATA=/var/lib/tenure
# ECS gives a volume this directory's owner only if it is declared here. A read-only root file system needs that.
VOLUME ["/var/lib/tenure"]
WORKDIR /var/lib/tenure
# Liveness only: Docker Swarm hides a container from its peers until it is healthy, and servers need peers to become
# ready. ECS and Kubernetes ignore this line. The files in deploy/ check readiness.
HEALTHCHECK --start-period=30s CMD ["tenure", "health"]
ENTRYPOINT ["tenure"]
CMD ["up"]
