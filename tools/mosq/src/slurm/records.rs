//! What `scontrol show` prints of a job, a queue and a node: lines of `Name=value`.

use super::terms::{self, or_null};
use crate::input::values;
use crate::{clock, server};

use queue_api::gpus::GPU;
use queue_api::{Details, Entry, Memory, NodeEntry, Overview, QueueEntry, Tasks, Text};

fn compressed(names: &[String]) -> String {
    server::sorted_list(names.iter().map(String::as_str))
}

pub fn job(details: &Details, entry: &Entry) -> Vec<String> {
    let Details { spec, launch, submit_node, gid, .. } = details;
    let Entry { job, number, name, user, uid, queue, restarts, nodes, cpus, .. } = entry;
    let needs = &spec.resources;
    let throttle = spec.array.as_ref().and_then(|array| array.at_once);
    let throttle = throttle.map_or(String::new(), |most| format!("ArrayTaskThrottle={most} "));
    let array = match &entry.tasks {
        Tasks::Only => String::new(),
        Tasks::One(index) => format!("ArrayJobId={job} ArrayTaskId={index} {throttle}"),
        Tasks::Many(array) => format!("ArrayJobId={job} ArrayTaskId={array} {throttle}"),
    };
    let group = nix::unistd::Group::from_gid((*gid).into())
        .ok()
        .flatten()
        .map_or(gid.to_string(), |group| group.name);
    let time = |ms| terms::time(ms, "Unknown");
    let eligible = time(terms::is_eligible(entry).then_some(entry.submitted_ms).max(spec.begin_ms));
    let is_batch = !entry.is_allocation;
    let (cpus_per_rank, ranks) =
        (needs.cpus_per_rank.unwrap_or(1), entry.shares.iter().map(|share| share.ranks).sum());
    let ranks = needs.ranks.unwrap_or(*nodes).max(ranks);
    let per = match entry.memory {
        Some(Memory::PerCpu(_)) => "CPU",
        Some(Memory::PerGpu(_)) => "GPU",
        Some(Memory::PerNode(_)) | None => "Node",
    };
    let mut lines = vec![
        format!("JobId={number} {array}JobName={name}"),
        format!("UserId={user}({uid}) GroupId={group}({gid}) MCS_label=N/A"),
        format!(
            "Priority={} Nice={} Account={} QOS=normal",
            u8::from(!terms::is_held(entry)),
            spec.nice,
            or_null(spec.account.as_ref())
        ),
        format!(
            "JobState={} Reason={} Dependency={}",
            terms::state(entry.state).0,
            terms::reason(entry),
            or_null(Some(values::written(&spec.after, spec.after_any_one, true)))
        ),
        format!(
            "Requeue={} Restarts={restarts} BatchFlag={} Reboot=0 ExitCode={}",
            u8::from(!spec.no_requeue),
            u8::from(is_batch),
            terms::exit_code(entry.exit)
        ),
        format!(
            "RunTime={} TimeLimit={} TimeMin=N/A",
            clock::full_span(entry.elapsed_ms / 1000),
            entry.time_secs.map_or("UNLIMITED".into(), clock::full_span)
        ),
        format!("SubmitTime={} EligibleTime={eligible}", time(Some(entry.submitted_ms))),
        format!("AccrueTime={eligible}"),
        format!(
            "StartTime={} EndTime={} Deadline=N/A",
            time(entry.started_ms.or(entry.expected_ms)),
            time(terms::end_ms(entry))
        ),
        format!(
            "SuspendTime=None SecsPreSuspend=0 LastSchedEval={} Scheduler=Main",
            time(entry.started_ms.or(Some(entry.submitted_ms)))
        ),
        format!("Partition={queue} AllocNode:Sid={submit_node}:0"),
        format!(
            "ReqNodeList={} ExcNodeList={}",
            or_null(Some(compressed(&needs.on))),
            or_null(Some(compressed(&needs.not_on)))
        ),
        format!("NodeList={}", server::nodes_of(entry)),
    ];
    lines.extend(entry.shares.first().map(|share| format!("BatchHost={}", share.node)));
    lines.extend([
        format!(
            "NumNodes={nodes} NumCPUs={cpus} NumTasks={ranks} CPUs/Task={cpus_per_rank} ReqB:S:C:T=0:0:*:*"
        ),
        format!("TRES={},billing={cpus}", terms::resources(entry)),
        format!("Socks/Node=* NtasksPerN:B:S:C={}:0:*:* CoreSpec=*", needs.ranks_per_node.unwrap_or(0)),
        format!("MinCPUsNode={cpus_per_rank} MinMemory{per}={} MinTmpDiskNode=0", terms::memory(entry)),
        format!("Features={} DelayBoot=00:00:00", or_null(Some(needs.classes.join("&")))),
        format!(
            "OverSubscribe={} Contiguous=0 Licenses=(null) Network=(null)",
            if needs.exclusive { "NO" } else { "OK" }
        ),
        format!("Command={}", or_null(launch.as_ref().and_then(server::command_of))),
        format!("WorkDir={}", or_null(launch.as_ref().map(|launch| &launch.folder))),
    ]);
    lines.extend(spec.comment.as_ref().map(|comment| format!("Comment={comment} ")));
    if let Some(launch) = launch.as_ref().filter(|_| is_batch) {
        let path = |file: &Text| server::path_of(file, launch, entry).display().to_string();
        lines.push(format!("StdErr={}", path(launch.stderr.as_ref().unwrap_or(&launch.stdout))));
        lines.push(format!("StdIn={}", launch.stdin.as_ref().map_or("/dev/null".into(), path)));
        lines.push(format!("StdOut={}", path(&launch.stdout)));
    }
    lines.push("Power=".into());
    lines.extend(needs.gpus.cpus_per_gpu.map(|cpus| format!("CpusPerTres=gres:gpu:{cpus}")));
    lines.extend(needs.gpus.total.map(|count| format!("TresPerJob=gres:{}", needs.gpus.written(count))));
    lines.extend(needs.devices_per_node().iter().map(|device| format!("TresPerNode=gres:{device}")));
    lines.extend(needs.gpus.per_rank.map(|count| format!("TresPerTask=gres:{}", needs.gpus.written(count))));
    lines
}

pub fn queue(queue: &QueueEntry, overview: &Overview) -> Vec<String> {
    let nodes = || overview.nodes.iter().filter(|node| queue.nodes.contains(&node.name));
    let (cpus, memory) =
        (nodes().map(|node| node.cpus.1).sum::<u32>(), nodes().map(|node| node.memory.1).sum::<u64>());
    let (count, limit) =
        (queue.nodes.len(), queue.max_time_secs.map_or("UNLIMITED".into(), clock::full_span));
    let usual = queue.default_time_secs.map_or("NONE".into(), clock::full_span);
    vec![
        format!("PartitionName={}", queue.name),
        format!("AllowGroups={} AllowAccounts=ALL AllowQos=ALL", terms::groups(queue, "ALL")),
        format!("AllocNodes=ALL Default={} QoS=N/A", if queue.is_default { "YES" } else { "NO" }),
        format!("DefaultTime={usual} DisableRootJobs=NO ExclusiveUser=NO GraceTime=0 Hidden=NO"),
        format!("MaxNodes=UNLIMITED MaxTime={limit} MinNodes=0 LLN=NO MaxCPUsPerNode=UNLIMITED"),
        format!("Nodes={}", compressed(&queue.nodes)),
        format!(
            "PriorityJobFactor=1 PriorityTier={} RootOnly=NO ReqResv=NO OverSubscribe=NO",
            queue.priority
        ),
        "OverTimeLimit=NONE PreemptMode=OFF".into(),
        format!("State=UP TotalCPUs={cpus} TotalNodes={count} SelectTypeParameters=NONE"),
        "JobDefaults=(null)".into(),
        format!("DefMemPerCPU={} MaxMemPerNode=UNLIMITED", queue.default_memory_per_cpu.div_ceil(1 << 20)),
        format!("TRES=cpu={cpus},mem={}M,node={count},billing={cpus}", memory >> 20),
    ]
}

pub fn node(node: &NodeEntry, overview: &Overview) -> Vec<String> {
    let NodeEntry { name, cpus: (taken, cpus), .. } = node;
    let (reserved, memory) = (node.memory.0 >> 20, node.memory.1 >> 20);
    let classes = or_null(Some(node.classes.join(",")));
    let queues =
        overview.queues.iter().filter(|queue| queue.nodes.contains(name)).map(|queue| queue.name.as_str());
    let state = terms::node_state(&NodeEntry { is_draining: false, ..node.clone() }).0.to_uppercase();
    let drain = if node.is_draining { "+DRAIN" } else { "" };
    let (held_gpus, gpus) = node.counted.get(GPU).copied().unwrap_or_default();
    vec![
        format!("NodeName={name} Arch={} CoresPerSocket=1", std::env::consts::ARCH),
        format!("CPUAlloc={taken} CPUEfctv={cpus} CPUTot={cpus} CPULoad=N/A"),
        format!("AvailableFeatures={classes}"),
        format!("ActiveFeatures={classes}"),
        format!("Gres={}", terms::devices(node, false)),
        format!("NodeAddr={} NodeHostName={name} Version={}", terms::address(node), super::SLURM_RELEASE),
        "OS=Linux".into(),
        format!(
            "RealMemory={memory} AllocMem={reserved} FreeMem={} Sockets={cpus} Boards=1",
            memory.saturating_sub(reserved)
        ),
        format!("State={state}{drain} ThreadsPerCore=1 TmpDisk=0 Weight=1 Owner=N/A MCS_label=N/A"),
        format!("Partitions={}", Vec::from_iter(queues).join(",")),
        "BootTime=None SlurmdStartTime=None".into(),
        "LastBusyTime=Unknown".into(),
        format!("CfgTRES=cpu={cpus},mem={memory}M,billing={cpus}{}", terms::gpus(gpus)),
        format!("AllocTRES=cpu={taken},mem={reserved}M{}", terms::gpus(held_gpus)),
        // As in a Slurm that measures no energy.
        "CapWatts=n/a".into(),
        "CurrentWatts=0 AveWatts=0".into(),
        "ExtSensorsJoules=n/s ExtSensorsWatts=0 ExtSensorsTemp=n/s".into(),
    ]
}
