#!/usr/bin/env python3
"""Fails if a Rust block in a release's README, guides or reference does not work with today's library.

Usage: blocks.py RELEASED_DIR CURRENT_DIR TARGET_DIR

A copy of the release becomes a user's crate: its own code is left out of the build, and it depends on today's library
under the name `muster_router`. Its doc tests then compile and run against that library. The blocks marked `ignore` are
parts of larger programs, which run page by page.

A failure has rustdoc's name for the block. In the README and the guides, its line number is not that of the page:
rustdoc counts on from the place that includes the page.

The table `blocks` in `breaks.toml` lists the intended failures, each with its step from the changelog.
"""

import json
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

from api import read_breaks, upgrade_section

# Each page with `ignore` blocks is in one of these tables, under rustdoc's name for it.
# The Cargo command for the example that the page shows. The two servers never end, so they are only compiled.
EXAMPLES = {
    "guide::database": "check --manifest-path examples/database/Cargo.toml",
    "guide::ring": "run --all-features --example ring",
    "guide::rooms": "test --all-features --example rooms --no-run",
}
# The source of a test in the release's `tests` folder. BLOCKS stands for the page's `ignore` blocks.
TESTS = {
    "Readme": """
        use futures_util::stream;
        use muster_router::transport::tcp::{Socket, TcpBuilder, TcpTransport};
        use tokio::net::{UnixListener, UnixStream};
        BLOCKS""",
    "guide::actors": '#[path = "api/manual/actors/mod.rs"] mod actors;',
    "guide::inbox": '#[path = "api/manual/inbox/mod.rs"] mod inbox; mod support;',
    "guide::own_transport": """
        use async_trait::async_trait;
        use muster_router::transport::{Frame, Inbound, SendError, TransportError};
        use muster_router::{NodeId, Peer};
        BLOCKS""",
    "guide::publishing": "use {axum::Router, muster_router::Muster, std::error::Error}; BLOCKS",
}


def substitute(file: Path, pattern: str, text: str) -> None:
    """Replaces the pattern's first match in the file."""
    changed, count = re.subn(pattern, lambda _: text, file.read_text(encoding="utf-8"), count=1, flags=re.MULTILINE)
    if not count:
        sys.exit(f"error: {file} has no match for {pattern}")
    file.write_text(changed, encoding="utf-8")


def make_user_crate(release: Path, library: Path, crate: Path) -> None:
    shutil.rmtree(crate, ignore_errors=True)
    # Cargo rebuilds by modification time, so the files get new ones: the folder may have held another release.
    shutil.copytree(release, crate, ignore=shutil.ignore_patterns("target", ".git"), copy_function=shutil.copy)
    # Only rustdoc's search for doc tests sees the release's code. No line is added, so the tests keep their numbers.
    substitute(crate / "src/lib.rs", r"\A", "#![allow(missing_docs)] #![cfg(doctest)] ")
    path = json.dumps(str(library), ensure_ascii=False)
    features = json.dumps(list(tomllib.loads((library / "Cargo.toml").read_text(encoding="utf-8"))["features"]))
    manifest = crate / "Cargo.toml"
    substitute(manifest, '^name = "muster-router"', 'name = "released"')
    substitute(manifest, '^name = "muster_router"', 'name = "released"')
    substitute(manifest, "^muster-router = .*", f"muster-router = {{ path = {path}, features = {features} }}")
    # With the library's versions of the dependencies, their builds are shared.
    shutil.copy(library / "Cargo.lock", crate)
    database = crate / "examples/database/Cargo.toml"
    if database.exists():
        substitute(database, r'path = "\.\./\.\."', f"path = {path}")


def cargo(crate: Path, target: Path, arguments: str) -> tuple[bool, str]:
    """Runs Cargo and shows its output. Returns whether it has succeeded, and its standard output."""
    command = ["cargo", *arguments.split(), "--target-dir", str(target)]
    lines = []
    with subprocess.Popen(command, cwd=crate, stdout=subprocess.PIPE, encoding="utf-8", errors="replace") as process:
        for line in process.stdout or []:
            print(line, end="", flush=True)
            lines.append(line)
    return process.returncode == 0, "".join(lines)


def run_doc_tests(crate: Path, target: Path) -> dict[str, str]:
    """Returns "ok", "FAILED" or "ignored" for each block, under a name such as `src/ring.rs - ring::Ring (line 61)`."""
    has_passed, output = cargo(crate, target, "test --all-features --doc --no-fail-fast")
    results = dict(re.findall(r"^test (.+ \(line \d+\)).* \.\.\. (ok|FAILED|ignored)\b", output, re.MULTILINE))
    announced = sum(map(int, re.findall(r"^running (\d+) tests?$", output, re.MULTILINE)))
    if len(results) != announced or not (has_passed or "FAILED" in results.values()):
        sys.exit("error: the doc tests did not build, or did not run to their end")
    if all(result == "ignored" for result in results.values()):
        sys.exit("error: the release has no Rust blocks that run")
    return results


def run_page(crate: Path, target: Path, page: str) -> bool:
    """Returns true if the program with the page's `ignore` blocks works."""
    if page in EXAMPLES:
        return cargo(crate, target, EXAMPLES[page])[0]
    file = "README.md" if page == "Readme" else f"src/{page.replace('::', '/')}.md"
    blocks = re.findall(r"```rust,ignore\n(.*?)```", (crate / file).read_text(encoding="utf-8"), re.DOTALL)
    if not blocks:
        sys.exit(f"error: the release's {file} has no block that begins with ```rust,ignore")
    name = page.replace("::", "_").lower()
    source = "#![allow(dead_code, missing_docs)]\n" + TESTS[page].replace("BLOCKS", "\n".join(blocks))
    (crate / "tests" / f"{name}.rs").write_text(source, encoding="utf-8")
    return cargo(crate, target, f"test --all-features --test {name}")[0]


def errors(failed: list[str], breaks: dict[str, object], changelog: str) -> list[str]:
    """Compares the failures with the intended breaks, and those with the changelog."""
    found = [f"does not work: {name}" for name in failed if name not in breaks]
    upgrade = " ".join(upgrade_section(changelog).split())
    for name, step in breaks.items():
        if name not in failed:
            found.append(f"breaks.toml: {name} matches no failure; remove the entry")
        if not isinstance(step, str) or not step.strip():
            found.append(f"breaks.toml: {name} has no upgrade step")
        elif " ".join(step.split()) not in upgrade:
            found.append(f'CHANGELOG.md: the newest release lacks the step for {name} under "### Upgrading": {step}')
    return found


def main() -> int:
    released_dir, current_dir, target = (Path(argument).resolve() for argument in sys.argv[1:])
    _, breaks = read_breaks(current_dir)
    changelog = (current_dir / "CHANGELOG.md").read_text(encoding="utf-8")
    crate = target / "released-blocks"
    make_user_crate(released_dir, current_dir, crate)

    results = run_doc_tests(crate, target)
    ignored = [name for name, result in results.items() if result == "ignored"]
    works = {name: result == "ok" for name, result in results.items() if result != "ignored"}
    summary = f"{sum(works.values())} of {len(works)} doc tests work"
    pages = sorted({name.split(" - ", 1)[1].split("(line")[0].strip() for name in ignored})
    if unknown := [page for page in pages if page not in EXAMPLES | TESTS]:
        sys.exit(f"error: add a program to blocks.py for the `ignore` blocks of {unknown}")
    programs = {f"{page} (ignore)": run_page(crate, target, page) for page in pages}
    summary += f", and {sum(programs.values())} of {len(programs)} programs with the {len(ignored)} `ignore` blocks"

    failed = sorted(name for name, has_passed in (works | programs).items() if not has_passed)
    for name, step in breaks.items():
        print(f"intended break: {name}: {step}")
    found = errors(failed, breaks, changelog)
    for error in found:
        print(f"error: {error}")
    print(f"released blocks: {summary}")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
