// The public API of 0844922c, written by record.py. Do not edit.
