"""Writes the licence notices of the command's dependencies: `notices.py TARGET FEATURES FILE`.

cargo-deny finds the crates and their licences. This script adds the licence files that each crate brings.
"""

import json
import re
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

# A package, as `cargo metadata` describes it.
Package = dict[str, Any]

LICENCE_FILE = re.compile(r"(un)?licen[cs]e|copying|copyright|notice", re.IGNORECASE)
RULE = "=" * 80


def run(*command: str) -> str:
    return subprocess.check_output(command, encoding="utf-8")


def dependencies(target: str, features: str) -> Iterator[tuple[Package, list[str]]]:
    """Yields the metadata and the licence names of each crate that is not ours."""
    selection = ["--locked", "--manifest-path", "crates/pilotman-cli/Cargo.toml", "--features", features]
    with tempfile.TemporaryDirectory() as directory:
        # The repository's deny.toml would turn on all features.
        config = Path(directory, "deny.toml")
        config.touch()
        listing = ["list", "--config", str(config), "--format", "json", "--layout", "crate"]
        crates = json.loads(run("cargo", "deny", *selection, "--exclude-dev", "--target", target, *listing))
    metadata = json.loads(run("cargo", "metadata", *selection, "--format-version", "1"))
    packages = {(package["name"], package["version"]): package for package in metadata["packages"]}
    for key, crate in crates.items():
        name, version = key.split()[:2]
        package = packages[name, version]
        if package["source"]:
            yield package, crate["licenses"]


def own_files(package: Package) -> list[Path]:
    """Returns a crate's licence files, with those of the code that it bundles."""
    paths = sorted(Path(package["manifest_path"]).parent.rglob("*"))
    return [path for path in paths if LICENCE_FILE.match(path.name) and path.suffix != ".rs" and path.is_file()]


def standard_files(licences: list[str]) -> list[Path]:
    """Returns those standard texts of the licences that come with Rust."""
    directory = Path(run("rustc", "--print", "sysroot").strip(), "share/doc/rust/licenses")
    return [path for path in sorted(directory.iterdir()) if path.stem in licences]


def describe(package: Package) -> str:
    title = f"{package['name']} {package['version']} ({package['license'] or 'see below'})"
    return "\n    ".join(filter(None, [title, *package["authors"], package["repository"]]))


def main(target: str, features: str, output: str) -> None:
    crates_by_text = defaultdict(set)
    for package, licences in dependencies(target, features):
        files = own_files(package) or standard_files(licences)
        if not files:
            sys.exit(f"found no licence text for {describe(package)}")
        for path in files:
            crates_by_text[path.read_text(encoding="utf-8").strip("\n")].add(describe(package))
    with open(output, "w", encoding="utf-8") as file:
        print("pilotman is built from these crates. Each text follows the crates to which it applies.", file=file)
        for text, crates in crates_by_text.items():
            print("", RULE, *sorted(crates), RULE, text, sep="\n", file=file)


if __name__ == "__main__":
    main(*sys.argv[1:])
