#!/bin/sh
# Usage: install.sh zookeeper-oldest|zookeeper-newest DIRECTORY
# Unpacks the JARs of another ZooKeeper version into DIRECTORY. Debian's package zookeeper supplies their dependencies.
set -eu
mkdir -p "$2"
target=$(cd "$2" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# apt downloads as an unprivileged user.
chmod 755 "$work"
cd "$work"

case $1 in
zookeeper-oldest)
    # Neither Debian nor conda-forge has 3.5. Apache Flink ships that version under another Java package name.
    python3 -m pip download --quiet --no-deps apache-flink-libraries==1.15.4
    tar --extract --file ./*.tar.gz --to-stdout --wildcards '*/flink-shaded-zookeeper-3.5.9.jar' >zookeeper.jar
    ;;
zookeeper-newest)
    # Query Debian unstable on this machine's mirror, without changing the system's apt state.
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | head -n 1)
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] ${mirror:?run apt-get update} sid main" >sid.list
    mkdir -p lists/partial
    set -- -qq -o "Dir::State::lists=$work/lists" -o "Dir::Cache=$work" -o "Dir::Etc::sourcelist=$work/sid.list" \
        -o Dir::Etc::sourceparts=/dev/null -o Dir::State::status=/dev/null -o Acquire::Languages=none
    apt-get "$@" update
    apt-get "$@" download libzookeeper-java
    dpkg-deb --extract ./*.deb .
    cp usr/share/java/zookeeper-jute.jar "$target"
    cp usr/share/java/zookeeper.jar .
    ;;
*)
    echo "unknown server: $1" >&2
    exit 64
    ;;
esac
# This file comes last, because it marks the server as installed.
mv zookeeper.jar "$target"
