"""`kvnode logs` on files that the tests write."""

from kvnode.cli.cluster.logs import LogReader

FIRST, SECOND, THIRD = (f"2020-01-01T00:00:0{second}.000Z INFO event" for second in range(3))


def test_logs_are_merged_by_time_with_tracebacks_and_standard_error(cluster, run):
    for name, text in {"n1": f"{FIRST}\nTraceback\n{THIRD}\n", "n2": f"{SECOND}\n"}.items():
        cluster.nodes[name].folder.mkdir()
        cluster.nodes[name].log.write_text(text)
    cluster.nodes["n3"].stderr_file.write_text("no space\n")

    def logs(*words):
        return run("logs", *words, "--data", cluster.directory)[1].splitlines()

    assert logs() == [f"n1 {FIRST}", "n1 Traceback", f"n2 {SECOND}", f"n1 {THIRD}", "n3 no space"]
    assert logs("n1", "--tail", "2") == ["Traceback", THIRD]
    assert logs("-n", "0") == []


def test_following_yields_each_line_once_across_rotation_and_truncation(tmp_path):
    reader = LogReader(path := tmp_path / "node.log", "")

    def new_lines():
        return [line for _, line in reader.new_lines()]

    assert new_lines() == []
    path.write_text("one\ntw")
    assert new_lines() == [b"one"]
    path.write_text("one\ntwo\n")
    path.rename(tmp_path / "node.log.1")
    path.write_text("three\n")
    assert (new_lines(), new_lines()) == ([b"two", b"three"], [])
    path.write_text("4\n")
    assert new_lines() == [b"4"]
