"""Appends COUNT numbered lines to PATH, starting at FIRST, while a timer sends signals. Usage: PATH FIRST COUNT.

Python repeats a call that returns EINTR, so a write that is both interrupted and applied doubles its line.
"""

import os
import signal
import sys
import time

first, count = int(sys.argv[2]), int(sys.argv[3])
signal.signal(signal.SIGALRM, lambda _number, _frame: None)
signal.setitimer(signal.ITIMER_REAL, 0.02, 0.02)
log = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT | os.O_APPEND)
for number in range(first, first + count):
    line = b"%0499d\n" % number
    if os.write(log, line) != len(line):
        sys.exit(f"line {number} was written in part")
    time.sleep(0.005)
os.fsync(log)
os.close(log)
signal.setitimer(signal.ITIMER_REAL, 0)
