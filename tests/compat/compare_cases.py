"""The command lines on which compare.py runs two versions of kvcli."""

import lzma
import re
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

COMPAT = Path(__file__).resolve().parent
SAMPLES = COMPAT.parents[1] / "crates/kvcli/tests/samples"


class Output(Enum):
    """How the standard output of a command is compared."""

    EXACT = "exact"
    # The order of the items depends on the server's hash seed.
    UNORDERED = "unordered"
    # The output has measurements, and may gain fields or rows. Every word of the older version must remain.
    REPORT = "report"
    # The output is the help in another form, so it only has to exist.
    HELP = "help"


@dataclass(frozen=True)
class Case:
    """A command line. It may start with variables, and may contain the placeholders of `Side.prepare` in compare.py."""

    line: str
    output: Output = Output.EXACT
    # The name and the content of a file that the line reads.
    file: tuple[str, bytes] | None = None


# These Redis commands fill databases 0 and 1 before each case.
SEED = """SET a 0 | SET a 1 | SET b two | SET app/x 1 | SET app/y 2 | SET lease held EX 86400 | HSET hash f 1 | RPUSH list x y
    | ZADD scores 1.5 x 2 y 1234567.1234567 z 1152921504606846976 large 1e300 huge | SET last end"""

# The working directory of each case has these files, and a backup in `saved`.
FILES = {"script": b"get a\nset c=3\n", "pairs.env": b"a=new\nc=3\n", "token": b""}

LINES = """
    get a | get a,b,missing | get --prefix app/ | get a --rev {revision} | exists a | diff app/ other/
    set a=2 | set a=2,c=3 --ttl 1h | set a=2 --if-absent | set a=2 --dry-run | set url=http://host/a,c=3 | set --from pairs.env
    delete a | delete a --dry-run | delete --prefix app/ | delete --all | delete --all --yes
    incr a | append b s | copy a c | copy --prefix app/ other/ | rename a c | edit a | head a
    members hash | members scores | add -t list list z | remove hash f | pop list
    redis GET a | redis SET a 2 | redis SET a 2 --db 1 | redis FLUSHALL
    expire a 1h | expire --prefix app/ 1h | persist lease | history a | rollback a --to {earlier_revision}
    watch last --from {start_revision} | subscribe news -n 1 | publish news text | lock mutex -- echo locked
    txn script | shell < script | tx begin | KVD_TX={tx} tx commit | KVD_TX={tx} tx rollback
    export | export app/ --format env | export --format resp | import pairs.env
    backup verify saved | backup prune saved --keep 1 | backup restore saved --replace | backup restore saved --replace --yes
    backup restore saved --prefix saved/
    mirror status --to {url} | mirror verify --from {source} --to {url} | mirror verify --from {source} --to {url} --repair
    mirror run --from {source} --to {url} | mirror cutover --from {source} --to {url}
    login {url} < token | whoami | config get memory.max | access | access read-only
    access read-write | member lead 1 | snapshot | slow --reset | clients close 999999999
"""

LISTINGS = "list | list app/ -0"

REPORTS = """
    ttl lease | backup create created | backup list saved | mirror check --from {redis_source} --to {url}
    status | stats | top --largest | slow | clients | ping | info | config get
"""

HELP = "completions bash | man pages"

# Each command runs with each of these. `{}` is the command.
OPTIONS = """
    {} | --url {url} {} | --profile one {} | --db 1 {} | --db all {} | --tx {tx} {} | --read local {} | --json {} | --quiet {}
    --output raw {} | --output table {} | --output tsv {} | --output ndjson {} | --output env {}
    --key-format escaped {} | --yes {}
    KVD_DB=1 {} | KVD_TX={tx} {} | KVD_PROFILE=one {}
"""

# kvcli detects a format by these extensions. It does not know `txt`, so it examines the content.
EXTENSIONS = ["csv", "tsv", "json", "ndjson", "jsonl", "env", "properties", "txt"]

# The formats that the directory of samples lacks.
TEXT_SAMPLES = {
    "table": b'key,value,ttl\na,"one, two",1h\nc,3,\n',
    "semicolons": b"\xef\xbb\xbfa;1,5\r\nc;3\r\n",
    "tabs": b"a\tone\\ttwo\nc\t3\n",
    "repeated": b"a,1\na,2\n",
    "items": b'{"items":[{"key":"a","value":"one"},{"key":"c","value_b64":"/w==","ttl_ms":3600000}]}',
    "object": b'{"a":"one","c":"3"}',
    "lines": b'{"key":"a","value":"one"}\n{"key":"c","value":"3"}\n',
    "assignments": b"# A comment.\nHOST=db\nPORT=5432\n",
    "exported": b"export HOST=db\nexport NAME='one two'\n",
    "quoted": b"HOST=\"db\"\nNAME='one two'\n",
    "java": b"! A comment.\nhost : db\nname=one \\\n  two\\u00e9\n",
    "expired": b'[{"key":"a","value":"one two","expiration":3600}]',
    "empty": b"",
}


def split(table: str) -> list[str]:
    return [cell.strip() for cell in re.split(r"[|\n]", table) if cell.strip()]


def command_cases() -> Iterator[Case]:
    tables = {Output.EXACT: LINES, Output.UNORDERED: LISTINGS, Output.REPORT: REPORTS, Output.HELP: HELP}
    for output, table in tables.items():
        for line in split(table):
            for option in split(OPTIONS):
                yield Case(option.replace("{}", line), output)


def file_cases() -> Iterator[Case]:
    samples = dict(TEXT_SAMPLES)
    samples |= {path.name: path.read_bytes() for path in sorted(SAMPLES.iterdir()) if path.name != "README.md"}
    samples |= {path.stem: lzma.decompress(path.read_bytes()) for path in sorted(COMPAT.glob("data/980eafb3/export.*.xz"))}

    for sample, content in samples.items():
        own_extension = [Path(sample).suffix[1:]] if "." in sample else []
        for extension in dict.fromkeys(EXTENSIONS + own_extension):
            name = f"{sample}.{extension}"
            yield Case(f"import {name}", file=(name, content))
            yield Case(f"set --from {name}", file=(name, content))
