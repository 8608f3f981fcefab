// The public API of 7d581d30, written by record.py. Do not edit.
