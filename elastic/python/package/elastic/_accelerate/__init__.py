"""`elastic.Accelerator`. Read `phases`, `driver` and `iterations` first, in that order."""
