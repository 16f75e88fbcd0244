"""The copy of a Trainer's `output_dir` in the job's directory.

    <checkpoint_dir>/<job>/outputs/<first run of the lineage>/
        <writer>.claim                      a main process has started to write
        <writer>.<part>.json                an `OutputIndex`, whose format covers the other files
        files/<writer>.<part>.<id>-<chunk>  the contents of a file, which never change

A *writer* is a main process. Its name is `<term>-<run>-<generation>`, so a successor's name is
higher. It stores *part* 0, and each further node that writes to its own disk stores another part.

Readers use the highest writer of a run, and no writer replaces the objects of another one. A former
main process therefore cannot change the result. Nor can it delete what its successor has inherited:
the successor claims and then reads the indexes, whereas a writer stores its index, looks for later
claims, and only then deletes. At least one of them sees the other.

`index` is pure, and `store` performs the I/O.
"""
