"""Checks the output of `flotilla app schema -o json` with a real validator. Arguments: SCHEMA REPOSITORY SPEC..."""

import json
import re
import sys
import tomllib
from pathlib import Path

from jsonschema import Draft7Validator

schema, root, *files = map(Path, sys.argv[1:])
schema = json.loads(schema.read_text())
Draft7Validator.check_schema(schema)
validator = Draft7Validator(schema)

valid = {file: file.read_text() for file in [*files, *root.glob("deploy/production/apps/*.toml")]}
reference = (root / "node/spec/src/reference.toml").read_text()
valid["every field"] = re.sub(r"^#(?=\S)", "", reference, flags=re.MULTILINE)
valid["short forms"] = """
[[app]]
name = "a"
listen = [80, "udp:53"]
timeouts = { request = 0 }
check = { tls = false }
access.jwt = { jwks = "/keys", any_audience = true }
pool.b = { targets = ["b:1"], balance.sticky_cookie = false }
route = [{ name = "a", mirror = "b", error_page = [{ body = "c" }] }]
"""
for name, text in valid.items():
    errors = [f"{error.json_path}: {error.message}" for error in validator.iter_errors(tomllib.loads(text))]
    assert not errors, f"{name}: {errors}"

for mistake in [
    "tagrets = []",
    "limits = { max_conections = 1 }",
    "limits = { max_connections = true }",
    "timeouts = { connect = 5 }",
    "rollout = { strategy = 'big_bang' }",
    "route = [{ respond = { body = 'a' } }]",
    "pool = { api = { targets = [{ weight = 1 }] } }",
    "tls = { acme = 'please' }",
]:
    assert not validator.is_valid(tomllib.loads(f"[[app]]\nname = 'a'\n{mistake}")), f"accepted: {mistake}"
