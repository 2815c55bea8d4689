"""The pure decisions of the supervisor."""

import itertools
import math
from types import SimpleNamespace

import pytest

from paropt_hpc.cluster.supervisor import time_limit
from paropt_hpc.cluster.supervisor.decisions import (
    Action,
    Ending,
    JobState,
    Verdict,
    ZeroExit,
    next_action,
    slurm_has_signalled,
    standby_place,
    verdict,
    why_not_requeue,
)
from paropt_hpc.cluster.supervisor.plan import Plan, Request
from paropt_hpc.cluster.supervisor.time_limit import Countdown, make_schedule

HOSTS = ("n1", "n2", "n3")
JOB = JobState("RUNNING", HOSTS, start=0, end=1000)


@pytest.mark.parametrize(
    ("changes", "now", "asked", "action"),
    [
        ({}, 879, False, Action.WAIT),
        ({}, 880, False, Action.SIGNAL),
        ({}, 10, True, Action.SIGNAL),
        ({}, 995, False, Action.REQUEUE),
        ({"preempted": True}, 900, False, Action.WAIT),
        ({"preempted": True}, 900, True, Action.SIGNAL),
        ({"end": 2000}, 995, False, Action.WAIT),
        ({"end": math.inf}, 1e12, False, Action.WAIT),
        ({"hosts": HOSTS[:2]}, 10, False, Action.KILL),
        ({"hosts": HOSTS[:2]}, 900, True, Action.KILL),
        ({"state": "COMPLETING", "hosts": ()}, 999, True, Action.WAIT),
    ],
)
def test_the_next_action(changes, now, asked, action):
    assert next_action(JOB._replace(**changes), HOSTS, now, 120, asked_to_stop=asked) is action


def test_when_slurm_has_asked_the_ranks_to_stop():
    assert slurm_has_signalled(JOB, 15, [15])
    assert not slurm_has_signalled(JOB, 0, [15, 0])
    assert not slurm_has_signalled(JOB, 10, [15])  # many programs save at SIGUSR1, and go on
    assert slurm_has_signalled(JOB._replace(preempted=True), 0, [15])
    assert slurm_has_signalled(JOB._replace(state="COMPLETING"), 0, [15])


@pytest.mark.parametrize(
    ("ending", "expected"),
    [
        (Ending(0), Verdict.FINISHED),
        (Ending(1), Verdict.FAILED),
        (Ending(143), Verdict.FAILED),  # a failed rank ends the others by SIGTERM
        (Ending(75), Verdict.REQUEUE),
        (Ending(0, interrupted=True), Verdict.REQUEUE),
        (Ending(143, interrupted=True), Verdict.REQUEUE),
        (Ending(0, interrupted=True, result_new=True), Verdict.FINISHED),
        (Ending(75, interrupted=True, result_new=True), Verdict.REQUEUE),
        (Ending(0, result_missing=True), Verdict.FAILED),
        (Ending(0, node_lost=True), Verdict.RESUME),
        (Ending(1, node_lost=True), Verdict.RESUME),
        (Ending(1, interrupted=True, node_lost=True), Verdict.REQUEUE),
    ],
)
def test_a_verdict(ending, expected):
    assert verdict(ending) is expected


def test_finished_needs_status_0_all_nodes_and_no_signal_or_a_new_result():
    for status, *flags in itertools.product((0, 1, 75, 143), *[(False, True)] * 4):
        ending = Ending(status, *flags)
        if verdict(ending) is Verdict.FINISHED:
            assert (ending.status, ending.node_lost) == (0, False)
            assert ending.result_new or not (ending.interrupted or ending.result_missing)


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"state": "CANCELLED"}, "is CANCELLED, and is left to Slurm"),
        ({"state": "PREEMPTED"}, "is PREEMPTED"),
        ({"state": "PENDING"}, "is PENDING"),
        ({"may_requeue": False}, "may not be requeued"),
        ({"is_batch": False}, "may not be requeued"),
        ({"restarts": 50}, "restarted 50 times"),
    ],
)
def test_a_job_that_is_not_requeued(changes, text):
    assert text in why_not_requeue(JOB._replace(**changes), 50)
    assert why_not_requeue(JOB._replace(restarts=49, preempted=True), 50) == ""


def next_lead(usual, left, past):
    return make_schedule(SimpleNamespace(lead=usual, rank_warning=0), left, past).lead


def leads(ends_before_limit, starts):
    """Return the lead of each start of a program that always ends with 0."""
    past = []
    for _ in range(starts):
        lead = next_lead(120, 3600, past)
        past.append(ZeroExit(lead, ends_before_limit(lead)))
    return [one.signalled for one in past]


def test_a_program_that_obeys_the_signal_always_gets_it():
    assert leads(lambda lead: lead - 100, 5) == [120, 240, 120, 120, 120]


def test_a_program_that_ends_by_itself_gets_one_start_without_a_signal():
    assert leads(lambda lead: 30, 5) == [120, 240, 0, 120, 120]


def test_the_second_signal_precedes_an_early_warning_of_slurm():
    assert next_lead(30, 3600, [ZeroExit(85, 10)]) == 170


@pytest.mark.parametrize(
    ("lead", "left", "expected"),
    [(120, 119, True), (120, 170, True), (120, 900, False), (0, 4, False)],
)
def test_whether_a_signal_is_slurms_warning(monkeypatch, lead, left, expected):
    monkeypatch.setattr(time_limit, "time", SimpleNamespace(time=lambda: JOB.end - left))
    plan = Plan(Request(("true",)), 1, 1, 1, lead, (15,), 10, False, {}, warning_lead=lead)
    assert Countdown(plan, None, JOB, []).take_warning(JOB) == expected


def test_an_earlier_signal_leaves_time_to_work():
    assert next_lead(100, 120, [ZeroExit(100, 50)]) == 110


@pytest.mark.parametrize(
    ("hosts", "places"),
    [
        (HOSTS, [1, 0, 2]),
        (("n1", "n3"), [0, None, 1]),
        (("n3",), [None, None, 0]),
    ],
)
def test_the_first_remaining_node_takes_over_from_the_batch_node(hosts, places):
    job = JOB._replace(hosts=hosts)
    assert [standby_place(job, node, "n2") for node in HOSTS] == places
    assert standby_place(job._replace(state="COMPLETING"), "n3", "n2") is None
