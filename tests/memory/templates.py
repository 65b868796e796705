"""Expands the short notation in which the tables write large Redis commands.

| Notation     | Meaning                                                                                |
|--------------|----------------------------------------------------------------------------------------|
| `@name`      | The key `name{m}`. The hash tag keeps all such keys in one partition                   |
| `[a b]`      | The words repeated MANY times, with the number of the repetition in place of each `#`  |
| `[a b]500`   | The same with 500 repetitions                                                          |
| `MEMBER#`    | A member of 100 bytes, as the stored collections have. MACROS lists the other names    |
| `'a b'`      | One argument that contains spaces                                                      |
"""

import re

MANY = 40_000
MEMBER_PREFIX = "m" * 95

MACROS = {
    "MANY": str(MANY),
    "KILOBYTE": "k" * 1000,
    # This is just below the limit for keys and channel names.
    "LONG": "l" * 60_000,
    # JSON needs six bytes for each of these characters.
    "CONTROL": "\x01" * 2_000_000,
    # A command with a reply of this size still runs on the worker.
    "MEDIUM": "v" * 250_000,
    "MEGABYTE": "v" * 1_000_000,
    "VALUE": "v" * 4_000_000,
    # This is just below the limit for values.
    "HUGE": "v" * 64_000_000,
    "MEMBER": MEMBER_PREFIX,
}

MACRO = re.compile("|".join(MACROS))
TOKEN = re.compile(r"'(?P<quoted>[^']*)'|\[(?P<group>[^]]*)](?P<count>\d*)|(?P<word>\S+)")


def key(name: str) -> str:
    return name + "{m}"


def expand(template: str) -> list[str]:
    """Returns the arguments of one command."""
    arguments: list[str] = []

    for token in TOKEN.finditer(template):
        if token["group"]:
            words = expand(token["group"])
            for number in map(str, range(int(token["count"] or MANY))):
                arguments += [word.replace("#", number) for word in words]
            continue

        word = MACRO.sub(lambda match: MACROS[match[0]], token["word"] or token["quoted"])
        arguments.append(key(word[1:]) if word.startswith("@") else word)

    return arguments
