"""No message may advise a step that is unsafe in the situation in which it is shown.

Operators follow a message's advice in an emergency, and repeat it on every node. So every string in
the source that names a step which destroys or abandons data is listed here, with the reason why it
is safe. A new one fails the test until it has been reviewed and listed.
"""

from __future__ import annotations

import re

import pytest

from tests.docs.messages import source_texts

STEP = re.compile(
    r"\b(?:[Rr]emove|[Dd]elete|[Ww]ipe|[Ee]rase|[Rr]eset|[Dd]iscard|[Dd]rop|[Pp]urge|[Oo]verwrite)"
    r" (?:the|its|it|this|that|all|each|your|\{\})"
    r"|\b(?:rm -|[Tt]ake it out|[Pp]ut it back|an empty one|begin empty|starts? empty|[Kk]ill \{\}"
    r"|(?:another|new|other) (?:disk|folder|directory|key)|config --key|(?:lost|over) for good"
    r"|permanently (?:gone|lost))|--restored"
)
SAFE = {
    # Advice about stored data.
    "omit --nodes, or choose another directory": "the cluster that is there is not touched",
    "omit --memory, or choose another directory": "the cluster that is there is not touched",
    "in cluster.toml, or choose another directory": "the directory that is there is not touched",
    "omit --base-port, or choose another directory": "the cluster that is there is not touched",
    "omit --config, or choose another directory": "the cluster that is there is not touched",
    "omit --regions, or choose another directory": "the cluster that is there is not touched",
    "delete its data directory, and start it again": "the cluster has declared that data void",
    "restore it into a new keyspace with --into": "the running keyspace is not touched",
    "{} is invalid, so remove it": "links.json holds only simulated delays and cuts",
    "to the existing nodes, run `kvnode remove {}`": "its copies go to others before it leaves",
    "or run `kvnode region remove {}`": "the other regions get its writes before it leaves",
    "only if its disk is permanently lost, run `kvnode remove {} --lost`": (
        "refused if other nodes lack its data"
    ),
    "may read, write and delete all data": "a warning, not advice",
    "use another disk. Copy this node's data directory there": "the damaged one is to be kept",
    "Only if its disk is permanently lost": "replace --lost is refused likewise",
    "Only if every node that is down is permanently lost": "recover shows the loss, and asks",
    "Only if a node is permanently lost": "remove --lost is refused likewise, and recover asks",
    "Data that only the lost nodes had is permanently lost": "recover asks for a name first",
    "the nodes delete their damaged files": "a warning, after which recover asks for a name",
    "permanently gone; rebuild its data from other replicas": "what the flag means",
    "permanently gone, run the command with --lost": "refused where others lack what it held",
    "remove the others with `kvnode remove ID --lost`": "refused if other nodes lack its data",
    "cannot be dropped; delete its keys instead": "the user asked to drop these keys",
    "remove its rights instead": "the user asked to remove the administrator",
    "or kvclient.DELETE to delete the key": "it first says how to keep the value",
    "it would drop stored fields that its classes lack": "it first says how to keep them",
    "Move a node's data to other nodes and remove it": "what the command does",
    "Kill nodes and delete their data": "what the command does, and only in a local cluster",
    "name the members that are permanently lost": "one that answers is refused",
    "Kill {}, and put fig": "the demo reports what it did to its own temporary node",
    # Advice about cluster keys and node identities, and descriptions of flags.
    "For a new cluster, create one with `kvnode config --key": "else its nodes refuse the new key",
    "Only if that is permanently lost": "nothing is left that could be preferred",
    "--restored does not help while the original is running": "advises against it",
    "this data directory was restored or moved here": "what the flag means",
    "holds other files: name a new directory": "which are left alone",
    "a new key would belong to a different cluster": "it advises against the step",
    "remove the password": "what the flag means",
    "remove the backups of other clusters": "what the flag means",
    "delete the keys and print their number": "what the flag means",
    "an empty one matches nothing": "it describes a range's end key, and advises no step",
    "remove the text above it": "it is about a file to import, not about stored data",
    "Nodes remove them a minute or two": "it describes reaping, and advises only to wait",
    # Advice that affects processes, not data.
    "kill {} --signal TERM": "a stop in order, of one node, which is to be looked into",
    "kill {}": "proposed only where reads outlive one death, and the disk stays",
}


@pytest.mark.slow
def test_every_message_that_advises_a_destructive_step_is_listed_as_safe() -> None:
    found = {
        text: path for text, path in source_texts().items() if " " in text and STEP.search(text)
    }
    unsafe = [text for text in found if not any(phrase in text for phrase in SAFE)]
    assert {found[text]: text for text in unsafe} == {}, "is it safe there?"
    assert [phrase for phrase in SAFE if not any(phrase in text for text in found)] == []


@pytest.mark.parametrize(
    "advice",
    ["remove its folder: the others fill it again", "use another disk", "start it with --restored"],
)
def test_pattern_matches_destructive_advice(advice: str) -> None:
    assert STEP.search(advice)
