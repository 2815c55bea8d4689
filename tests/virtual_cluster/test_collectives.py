"""Over verbs, unlike processors give the bits of one machine."""

import json

from guest_image import CHECKOUT

PROGRAM = f"python -m paropt_hpc.accel {CHECKOUT}/programs/collectives.py"
FEATURES = {"ring", "zeros", "rtol", "accel", "quantized", "topk", "gossip", "minimize"}
ARRAY_BYTES = 1 << 20
PACKET_BYTES = 4096  # the most that RoCE carries
# MPICH groups the ranks of one host into two nodes, and connects those by TCP.
ALONE = "MPIR_CVAR_NUM_CLIQUES=2 MPIR_CVAR_CLIQUES_BY_BLOCK=1 MPIR_CVAR_CH4_NETMOD=ofi mpiexec -n 4"


def results(node, launcher):
    node.run("rm -f /tmp/found")
    threads = "OMP_NUM_THREADS=1 OPENBLAS_NUM_THREADS=1"
    said = node.run(f"cd; {threads} {launcher} {PROGRAM} /tmp/found", check=False).output
    found = node.run("cat /tmp/found", check=False)
    assert found.status == 0, said
    return json.loads(found.output)


def test_two_hosts_send_by_verbs_and_have_the_bits_of_the_first_alone(nodes):
    both = results(nodes[0], "mpiexec -hosts n0,n1 -ppn 2 -n 4")
    alone = results(nodes[0], ALONE)
    assert both.keys() == FEATURES
    for name in FEATURES:
        print(both[name], alone[name], sep="\n")
        assert both[name]["leaders"] == alone[name]["leaders"] == [0, 0, 2, 2]
        assert both[name]["digests"] == alone[name]["digests"], name
        assert both[name]["verbs"] > max(both[name]["tcp"], alone[name]["verbs"]), name
    assert both["ring"]["verbs"] * PACKET_BYTES >= ARRAY_BYTES
    assert both["zeros"]["verbs"] < both["ring"]["verbs"] / 2
    assert both["rtol"]["verbs"] < both["ring"]["verbs"] / 2
