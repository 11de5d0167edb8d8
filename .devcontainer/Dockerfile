# Debian with Rust, the languages of the tested clients, and micromamba. The scripts in .ci fetch the
# other tools on first use.
FROM rust:bookworm

COPY --from=golang:1.27-bookworm /usr/local/go /usr/local/go
COPY --from=maven:3.10-eclipse-temurin-25 /opt/java/openjdk /opt/java/openjdk
COPY --from=maven:3.10-eclipse-temurin-25 /usr/share/maven /usr/share/maven
COPY --from=node:26-bookworm /usr/local /usr/local
COPY --from=python:3.15-bookworm /usr/local /usr/local
COPY --from=mambaorg/micromamba:2 /usr/bin/micromamba /usr/local/bin/
ENV PATH=$PATH:/usr/local/go/bin:/opt/java/openjdk/bin:/usr/share/maven/bin
RUN ldconfig

RUN apt-get update \
  && apt-get install -y --no-install-recommends less sudo \
  && rm -rf /var/lib/apt/lists/* \
  && useradd --create-home --shell /bin/bash developer \
  && echo 'developer ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/developer
