"""Records the output of every script, and copies the excerpts into docs/internals/tour.md."""

from tests.scripts.runner import SCRIPTS, TOUR, recorded, with_excerpts

for path in (*SCRIPTS, TOUR):
    before = path.read_text()
    after = with_excerpts(before) if path == TOUR else recorded(before)
    if after != before:
        path.write_text(after)
        print(f"updated {path.name}")
