#!/usr/bin/env bash
# One transaction changes 200 rows of an FTS5 table, far less than its buffer of 1 MiB. Does their order matter?
#
# Expected:     no. The transaction writes one segment when it commits.
# Actual:       FTS5 writes a segment whenever the row ID decreases. Inserts in ascending order add 1
#               segment, and in descending order 200. Replacing each row by one with a new, higher ID also
#               adds 200, although the deletes ascend and so do the inserts. Deleting first adds 1.
# Consequence:  a batch pays for as many segments and merges as separate transactions would. Sort the
#               deletes, and run them before the inserts.
# Versions:     SQLite 3.53.4.
#
# Needs micromamba. Writes only to a temporary directory. Exit status: 0 if the behaviour is unchanged,
# 1 if it has changed, 2 if it cannot be tested.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

micromamba create --quiet --yes --root-prefix "$dir/mamba" --prefix "$dir/env" --override-channels \
  --channel conda-forge sqlite=3.53.4 >log 2>&1 || { tail -3 log >&2; exit 2; }

insert() { for id; do echo "INSERT INTO words (rowid, text) VALUES ($id, 'word$id');"; done; }
delete() { for id; do echo "DELETE FROM words WHERE rowid = $id;"; done; }

# Prints the number of segments that the statements on standard input add to a table with one segment.
added_segments() {
  env/bin/sqlite3 -bail :memory: "CREATE VIRTUAL TABLE words USING fts5(text);
    INSERT INTO words (words, rank) VALUES ('automerge', 0), ('crisismerge', 1000);
    BEGIN; $(insert {1..200}) COMMIT;
    BEGIN; $(cat) COMMIT;
    SELECT count(DISTINCT segid) - 1 FROM words_idx;"
}

ascending=$(insert {201..400} | added_segments)
descending=$(insert {400..201} | added_segments)
interleaved=$(for id in {1..200}; do delete "$id" && insert $((id + 200)); done | added_segments)
grouped=$({ delete {1..200} && insert {201..400}; } | added_segments)
echo "ascending: $ascending, descending: $descending, interleaved: $interleaved, deletes first: $grouped"
[ "$ascending $descending $interleaved $grouped" = '1 200 200 1' ]
