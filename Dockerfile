# An image with the command: `docker build --tag pilotman .`
# To build fewer backends, add for example `--build-arg FEATURES=file,redis`.
FROM rust:1-bookworm AS build
ARG FEATURES=default
COPY . /source
RUN cargo install --locked --path /source/crates/pilotman-cli --root /out --no-default-features --features "$FEATURES"

FROM debian:bookworm-slim
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/*
COPY --from=build /out/bin/pilotman /usr/local/bin/
ENTRYPOINT ["pilotman"]
CMD ["--help"]
