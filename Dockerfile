# An image with the command: `docker build --tag pilotman .`
# To build fewer backends, add for example `--build-arg FEATURES=file,redis`.
FROM rust:1.100-bookworm AS build
ARG FEATURES=default
COPY . /source
RUN cargo install --locked --no-track --path /source/crates/pilotman-cli --root /out \
    --no-default-features --features "$FEATURES"

FROM debian:bookworm-slim
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/*
# `.ci/release image` replaces the stage `build` with the released binary and its licences.
COPY --from=build /out/ /usr/local/
ENTRYPOINT ["pilotman"]
CMD ["--help"]
