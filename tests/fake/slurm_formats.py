"""How Slurm 22.05 prints times, lists and records. `fake_slurm` has its commands."""

import itertools
import re
import time

JOB = """\
JobId={JobId} {array}JobName=job.sh
UserId=user(1000) GroupId=user(1000) MCS_label=N/A
Priority=4294901759 Nice=0 Account=(null) QOS=(null)
JobState={JobState} Reason={Reason} Dependency=(null)
Requeue={Requeue} Restarts={Restarts} BatchFlag={BatchFlag} Reboot=0 ExitCode={ExitCode}
RunTime=00:00:02 TimeLimit={TimeLimit} TimeMin=N/A
SubmitTime={StartTime} EligibleTime={StartTime}
StartTime={StartTime} EndTime={EndTime} Deadline=N/A
PreemptEligibleTime={StartTime} PreemptTime={PreemptTime}
SuspendTime=None SecsPreSuspend=0 LastSchedEval={StartTime} Scheduler=Backfill
Partition=cpu AllocNode:Sid=login:13747
ReqNodeList=(null) ExcNodeList=(null)
NodeList={NodeList}
NumNodes={NumNodes} NumCPUs={NumCPUs} NumTasks={NumTasks} CPUs/Task=1 ReqB:S:C:T=0:0:*:*
TRES=cpu={NumCPUs},node={NumNodes},billing={NumCPUs}
Socks/Node=* NtasksPerN:B:S:C={NtasksPerNode}:0:*:* CoreSpec=*
MinCPUsNode=1 MinMemoryNode=0 MinTmpDiskNode=0
Features=(null) DelayBoot=00:00:00
OverSubscribe=OK Contiguous=0 Licenses=(null) Network=(null)
Command={Command}
WorkDir=/home/user
StdErr={StdOut}
StdIn=/dev/null
StdOut={StdOut}
Power="""
STEP = """\
StepId={id} UserId=1000 StartTime={StartTime} TimeLimit=UNLIMITED
State=RUNNING Partition=cpu NodeList={NodeList}
Nodes={NumNodes} CPUs={NumCPUs} Tasks={NumTasks} Name={name} Network=(null)
TRES=cpu={NumCPUs},mem=0,node={NumNodes}
ResvPorts=(null)
CPUFreqReq=Default Dist=Cyclic
SrunHost:Pid=n1:19501"""
NODE = """\
NodeName={name} Arch=x86_64 CoresPerSocket={cores}
CPUAlloc=1 CPUEfctv={cpus} CPUTot={cpus} CPULoad=2.55
AvailableFeatures=(null)
ActiveFeatures=(null)
Gres={gres}
NodeAddr={name} NodeHostName={name} Version=22.05.8
OS=Linux 6.1.0 #1 SMP PREEMPT_DYNAMIC Tue Jan  1 00:00:00 UTC 2023
RealMemory=2000 AllocMem=0 FreeMem=1909 Sockets=1 WaitTables=1
State=MIXED ThreadsPerCore={threads} TmpDisk=0 Weight=1 Owner=N/A MCS_label=N/A
Partitions={partition}
CfgTRES=cpu={cpus},mem=2000M,billing={cpus}
AllocTRES=cpu=1"""
CONFIG = """\
Configuration data as of {now}
KillWait                = 30 sec
MpiDefault              = {mpi_default}
MpiParams               = (null)
SlurmctldTimeout        = 120 sec
SlurmdTimeout           = {slurmd_timeout} sec

Slurmctld(primary) at login is UP
"""


def date(seconds, environ, unset="Unknown"):
    if not int(seconds):
        return unset
    form = environ.get("SLURM_TIME_FORMAT", "standard")
    form = form if "%" in form else "%Y-%m-%dT%H:%M:%S"
    return time.strftime(form, time.localtime(int(seconds)))


def duration(seconds, *, unlimited="UNLIMITED", is_short=False):
    """Return [D-]HH:MM:SS as scontrol does. The short form of tables has no leading zeros."""
    if seconds is None:
        return unlimited
    days, rest = divmod(int(seconds), 86400)
    clock = time.strftime("%H:%M:%S", time.gmtime(rest))
    if days:
        return f"{days}-{clock}"
    return re.sub(r"^(00:)?0?", "", clock) if is_short else clock


def ranges(numbers):
    runs = itertools.groupby(enumerate(numbers), lambda pair: pair[1] - pair[0])
    runs = [[number for _, number in run] for _, run in runs]
    return ",".join(f"{run[0]}-{run[-1]}" if run[1:] else str(run[0]) for run in runs)


def host_list(hosts):
    """Compress names such as n1 and n2."""
    if len(hosts) < 2:
        return "".join(hosts)
    return f"n[{ranges(int(host[1:]) for host in hosts)}]"


def host_names(text):
    names = []
    for prefix, inner in re.findall(r"([^,\[]+)(?:\[(.*?)\])?", text):
        bounds = [part.split("-") for part in inner.split(",") if part]
        numbers = [n for ends in bounds for n in range(int(ends[0]), int(ends[-1]) + 1)]
        names += [f"{prefix}{number}" for number in numbers or [""]]
    return names


def array_list(elements, environ):
    """Return the elements of an array, cut off at 64 bytes unless the variable says otherwise."""
    steps = {after - before for before, after in itertools.pairwise(elements)}
    if len(elements) > 2 and len(steps) == 1 and steps != {1}:
        return f"{elements[0]}-{elements[-1]}:{steps.pop()}"
    text, limit = ranges(elements), int(environ.get("SLURM_BITSTR_LEN", 64))
    return f"{text[: limit - 4]}..." if 0 < limit <= len(text) else text


def job_fields(job, environ):
    """Return a job's fields as they are printed."""
    hosts, array = host_names(job["NodeList"]), ""
    if elements := job.get("elements"):
        limit = f"%{job['throttle']}" if "throttle" in job else ""
        array = f"ArrayJobId={job['JobId']} ArrayTaskId={array_list(elements, environ)}{limit} "
    return job | {
        "array": array,
        "NodeList": host_list(hosts),
        "NumNodes": len(hosts),
        "StartTime": date(job["StartTime"], environ),
        "EndTime": date(job["EndTime"], environ),
        "PreemptTime": date(job["PreemptTime"], environ, "None"),
        "TimeLimit": duration(job["TimeLimit"]),
    }


def record(text, options):
    """Return the lines of one record of scontrol."""
    if "oneliner" in options:
        return text.replace("\n", " ") + "\n"
    return text.replace("\n", "\n   ") + "\n\n"


def table(form, heads, rows, options):
    """Fill a format of squeue or sinfo. `heads` and each row have a value for each letter."""

    def cell(row, field):
        right, width, letter = field.groups()
        text = str(row.get(letter, ""))
        if not width:
            return text
        return (str.rjust if right else str.ljust)(text[: int(width)], int(width))

    rows = rows if "noheader" in options else [heads, *rows]
    lines = (re.sub(r"%(\.?)(\d*)(\w)", lambda one, row=row: cell(row, one), form) for row in rows)
    return "".join(f"{line}\n" for line in lines)


def accounting_table(names, rows, options):
    """Return what sacct prints, whose columns cut long values off unless it is told to parse."""
    if "parsable" in options or "parsable2" in options:
        heads = [] if "noheader" in options else [names]
        end = "|\n" if "parsable" in options else "\n"
        return "".join("|".join(row) + end for row in heads + rows)
    heads = [] if "noheader" in options else [names, ["-" * 10] * len(names)]
    cut = [[one if len(one) <= 10 else f"{one[:9]}+" for one in row] for row in heads + rows]
    return "".join("".join(f"{one:>10} " for one in row) + "\n" for row in cut)
