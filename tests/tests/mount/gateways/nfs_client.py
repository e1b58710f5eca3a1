"""Keeps one file of the gateway on 127.0.0.1 open with libnfs. Usage: VERSION PATH.

Answers each line of its input with one line: "read", "write OFFSET TEXT", "lock" and "unlock".
"""

import ctypes
import os
import sys
from ctypes import byref, c_char_p, c_uint64, c_void_p
from ctypes.util import find_library

lib = ctypes.CDLL(find_library("nfs"))
lib.nfs_init_context.restype = c_void_p
lib.nfs_get_error.restype = c_char_p
nfs, file = c_void_p(lib.nfs_init_context()), c_void_p()
TRY_LOCK, UNLOCK = 1, 2


def check(result: int) -> int:
    if result < 0:
        raise OSError(-result, str(lib.nfs_get_error(nfs)))
    return result


def run(command: str, offset: str = "0", text: str = "") -> str:
    start = c_uint64(int(offset))
    if command == "read":
        buffer = ctypes.create_string_buffer(4096)
        count = check(lib.nfs_pread(nfs, file, start, c_uint64(len(buffer)), buffer))
        return buffer.raw[:count].decode()
    if command == "write":
        check(lib.nfs_pwrite(nfs, file, start, c_uint64(len(text)), text.encode()))
        check(lib.nfs_fsync(nfs, file))
    else:
        operation = {"lock": TRY_LOCK, "unlock": UNLOCK}[command]
        check(lib.nfs_lseek(nfs, file, start, os.SEEK_SET, byref(c_uint64())))
        check(lib.nfs_lockf(nfs, file, operation, c_uint64(100)))
    return "ok"


check(lib.nfs_set_version(nfs, int(sys.argv[1])))
check(lib.nfs_mount(nfs, b"127.0.0.1", b"/mnt/data"))
check(lib.nfs_open(nfs, sys.argv[2].encode(), os.O_RDWR, byref(file)))
for line in sys.stdin:
    try:
        print(run(*line.split()), flush=True)
    except OSError as error:
        print(error, flush=True)
