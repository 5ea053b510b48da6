#!/usr/bin/env python3
"""Fails if today's API lacks a part of the released one that `breaks.toml` does not list, or if rustdoc warns.

Usage: api.py RELEASED_DIR CURRENT_DIR TARGET_DIR

Both listings come from rustdoc's JSON, with all features. They have only the items that the rendered docs show.
A line is one fact that a program can rely on: a path with its signature, a trait implementation, a feature.
An exhaustive struct or enum has one line with all its members, and a trait one with all its required items, so
that adding to them is reported too. Parameter names, docs and the defining module are not part of a line.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

# An object in rustdoc's JSON.
Json = dict[str, Any]

# Keys of rustdoc's JSON that hold item ids or say nothing about compatibility.
IGNORED = {"id", "impls", "implementations", "items", "provided_trait_methods", "has_body", "is_synthetic"}
# Synthetic impls of traits that stable Rust cannot name.
UNSTABLE = {"Freeze", "UnsafeUnpin", "StructuralPartialEq", "TrivialClone"}


def rustdoc(package: Path, target: Path, lints: str) -> Json:
    command = ["cargo", "rustdoc", "--quiet", "--lib", "--all-features", "--target-dir", str(target), "--"]
    command += ["-Zunstable-options", "--output-format=json", lints]
    output = target / "doc" / "muster_router.json"
    output.unlink(missing_ok=True)
    # Cargo skips rustdoc if this page is up to date, as it can be after `.ci/run docs`.
    (target / "doc" / "muster_router" / "index.html").unlink(missing_ok=True)
    # Limited to this crate, so that dependencies are not built as if by a nightly compiler.
    subprocess.run(command, cwd=package, check=True, env={**os.environ, "RUSTC_BOOTSTRAP": "muster_router"})
    crate: Json = json.loads(output.read_text())
    return crate


class Listing:
    def __init__(self, crate: Json) -> None:
        self.crate = crate
        self.lines: set[str] = set()
        self.shown: set[int] = set()
        self.impls: list[tuple[Json, str]] = []
        self.visit(crate["index"][str(crate["root"])], "muster_router")
        # Last, because an impl counts only if the docs show all of its types.
        for block, path in self.impls:
            self.visit_impl(block, path)

    def item(self, number: int | None) -> Json | None:
        index: dict[str, Json] = self.crate["index"]
        return index.get(str(number))

    def items(self, numbers: list[int | None]) -> list[Json]:
        return [item for item in map(self.item, numbers) if item]

    def text(self, value: object) -> str:
        """Renders a type or signature. A named type is its crate and its name."""
        if isinstance(value, list):
            return "[" + ", ".join(map(self.text, value)) + "]"
        if not isinstance(value, dict):
            return str(value)
        if "path" in value and "id" in value:
            path = self.crate["paths"].get(str(value["id"]), {"path": ["muster_router", value["path"]]})["path"]
            home = "std" if path[0] in ("core", "alloc") else path[0]
            return f"{home}::{path[-1].split('::')[-1]}" + (self.text(value["args"]) if value["args"] else "")
        if "is_c_variadic" in value:
            value = {**value, "inputs": [kind for _, kind in value["inputs"]]}
        parts = [f"{key}: {self.text(part)}" for key, part in value.items() if part and key not in IGNORED]
        return "{" + ", ".join(parts) + "}"

    def is_shown(self, value: object) -> bool:
        """False if the value names a type or trait of this crate that has no documented path."""
        if isinstance(value, list):
            return all(map(self.is_shown, value))
        if not isinstance(value, dict):
            return True
        if "path" in value and "id" in value:
            is_own = self.crate["paths"].get(str(value["id"]), {"crate_id": 0})["crate_id"] == 0
            if is_own and value["id"] not in self.shown:
                return False
        return all(map(self.is_shown, value.values()))

    def visit(self, item: Json, path: str) -> None:
        self.shown.add(item["id"])
        ((kind, inner),) = item["inner"].items()
        if kind == "module":
            self.lines.add(f"mod {path}")
            self.visit_module(inner, path)
        elif kind in ("struct", "enum", "variant"):
            self.visit_type(item, kind, inner, path)
        elif kind == "trait":
            self.visit_trait(inner, path)
        elif kind in ("macro", "constant", "assoc_const"):
            self.lines.add(f"{kind} {path} {'' if kind == 'macro' else self.text(inner['type'])}")
        else:
            if kind == "function" and inner["header"]["is_const"]:
                # A line of its own: a function may become const, but not the reverse.
                self.lines.add(f"const fn {path}")
                inner = {**inner, "header": {**inner["header"], "is_const": False}}
            self.lines.add(f"{kind} {path} {self.text(inner)}")

    def visit_module(self, module: Json, path: str) -> None:
        for item in self.items(module["items"]):
            use = item["inner"].get("use")
            target = self.item(use["id"]) if use else item
            if not target:
                self.lines.add(f"use {path}::{use['name']} = {use['source']}")
            elif use and use["is_glob"]:
                self.visit_module(target["inner"]["module"], path)
            elif target["name"]:
                self.visit(target, f"{path}::{use['name'] if use else target['name']}")

    def visit_type(self, item: Json, kind: str, inner: Json, path: str) -> None:
        shape = inner.get("kind", {})
        if kind == "enum":
            form, numbers, private = "", inner["variants"], inner["has_stripped_variants"]
        elif isinstance(shape, str):
            form, numbers, private = shape, [], False
        else:
            ((form, fields),) = shape.items()
            numbers = fields if form == "tuple" else fields["fields"]
            private = None in numbers if form == "tuple" else fields["has_stripped_fields"]
        members = self.items(numbers)
        self.lines.add(f"{kind} {path} {self.text(inner.get('generics', ''))}")
        if not private and "non_exhaustive" not in json.dumps(item["attrs"]):
            self.lines.add(f"exhaustive {path} {form} {[member['name'] for member in members]}")
        for member in members:
            self.visit(member, f"{path}::{member['name']}")
        for block in self.items(inner.get("impls", [])):
            self.impls.append((block["inner"]["impl"], path))

    def visit_trait(self, trait: Json, path: str) -> None:
        members = self.items(trait["items"])
        required = sorted(m["name"] for m in members if not m["inner"].get("function", {}).get("has_body"))
        self.lines.add(f"trait {path} {self.text(trait)} requires {required}")
        for member in members:
            self.visit(member, f"{path}::{member['name']}")
        for block in self.items(trait["implementations"]):
            self.impls.append((block["inner"]["impl"], path))

    def visit_impl(self, block: Json, path: str) -> None:
        trait = block["trait"]
        if block["blanket_impl"] or block["is_negative"] or (trait and trait["path"].split("::")[-1] in UNSTABLE):
            return
        if not self.is_shown([trait, block["for"]]):
            return
        if trait:
            self.lines.add(f"impl {path} {self.text(block)}")
        for member in self.items(block["items"]):
            if not trait or "assoc_type" in member["inner"]:
                self.visit(member, f"{path}::{member['name']}")


def listing(package: Path, target: Path, lints: str) -> set[str]:
    features = tomllib.loads((package / "Cargo.toml").read_text())["features"]
    lines = {f"feature {name}" for name in features}
    lines |= {f"feature {name} enables {other}" for name in features for other in features[name] if other in features}
    return lines | Listing(rustdoc(package, target, lints)).lines


def with_private_modules(package: Path, copy: Path) -> Path:
    """Copies the package, and makes its hidden modules private.

    The rendered docs show an item that is re-exported from a hidden module, such as `Status`. The JSON has only the
    name of such an item, but all of one from a private module.
    """
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(package, copy, ignore=shutil.ignore_patterns("target"))
    for file in (copy / "src").rglob("*.rs"):
        text, count = re.subn(r"#\[doc\(hidden\)\]\s*pub mod ", "pub(crate) mod ", file.read_text(encoding="utf-8"))
        if count:
            file.write_text(text, encoding="utf-8")
    return copy


def covers(item: str, line: str) -> bool:
    """True if the line is about `item` or one of its members."""
    subject = line.removeprefix("const ").split()[1].removeprefix("muster_router::")
    return subject == item or subject.startswith(f"{item}::")


def read_breaks(package: Path) -> tuple[dict[str, object], dict[str, object]]:
    """Returns the intended breaks of items and features, and those of Rust blocks, which `blocks.py` checks."""
    breaks = tomllib.loads((package / ".ci" / "breaks.toml").read_text(encoding="utf-8"))
    blocks = breaks.pop("blocks", {})
    return breaks, blocks


def upgrade_section(changelog: str) -> str:
    """Returns the upgrade section of the newest release, or nothing."""
    newest = "".join(re.split(r"^## ", changelog, flags=re.MULTILINE)[1:2])
    sections = re.split(r"^### ", newest, flags=re.MULTILINE)[1:]
    return "".join(section for section in sections if section.startswith("Upgrad"))


def errors(lost: list[str], breaks: dict[str, object], changelog: str) -> list[str]:
    """Compares the lost lines with the intended breaks, and those with the changelog."""
    found = [f"removed or changed: {line}" for line in lost if not any(covers(item, line) for item in breaks)]
    upgrade = upgrade_section(changelog)
    for item, step in breaks.items():
        if not isinstance(step, str) or not step.strip():
            found.append(f"breaks.toml: {item} has no upgrade step")
        if not any(covers(item, line) for line in lost):
            found.append(f"breaks.toml: {item} matches no break; remove the entry")
        if not re.search(rf"(?<![\w-]){re.escape(item)}(?![\w-]|::)", upgrade):
            found.append(f'CHANGELOG.md: the newest release does not name {item} under "### Upgrading"')
    return found


def main() -> int:
    released_dir, current_dir, target = (Path(argument).resolve() for argument in sys.argv[1:])
    breaks, _ = read_breaks(current_dir)
    changelog = (current_dir / "CHANGELOG.md").read_text(encoding="utf-8")
    released = listing(with_private_modules(released_dir, target / "api-baseline"), target, "--cap-lints=allow")
    current = listing(current_dir, target, "--deny=warnings")
    lost = sorted(released - current)
    for item, step in breaks.items():
        print(f"intended break: {item} ({sum(covers(item, line) for line in lost)} lines): {step}")
    found = errors(lost, breaks, changelog)
    for error in found:
        print(f"error: {error}")
    kept = len(released) - len(lost)
    print(f"public API: {kept} of {len(released)} released lines kept, {len(current - released)} added")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
