"""Builds payloads for RESTORE, for the tests and benchmarks that prepare their requests without a server."""

VERSION = 9
# The polynomial of Redis's CRC-64, with its bits reversed.
POLYNOMIAL = 0x95AC9329AC4BC9B5
# The most bytes that one back-reference of LZF copies.
RUN_BYTES = 264


def length(number: int) -> bytes:
    return b"\x80" + number.to_bytes(4, "big")


def seal(data: bytes) -> bytes:
    """Appends the version and the checksum."""
    body = data + VERSION.to_bytes(2, "little")
    checksum = 0
    for byte in body:
        checksum ^= byte
        for _ in range(8):
            checksum = checksum >> 1 ^ (POLYNOMIAL if checksum & 1 else 0)
    return body + checksum.to_bytes(8, "little")


def string_payload(value: bytes) -> bytes:
    return seal(b"\x00" + length(len(value)) + value)


def compressed_list_payload(elements: int, element_bytes: int) -> bytes:
    """Returns the payload of a list whose elements have about this size, and are compressed as much as LZF allows."""
    runs = element_bytes // RUN_BYTES
    packed = b"\x00v" + b"\xe0\xff\x00" * runs
    element = b"\xc3" + length(len(packed)) + length(1 + runs * RUN_BYTES) + packed
    return seal(b"\x01" + length(elements) + element * elements)
