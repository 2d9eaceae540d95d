//! The tables about the queue, services and routes. Each promise names a test of the default run.

/// A promise, and the file and name of the test that proves it.
pub type Promise = (&'static str, &'static str, &'static str);

const QUEUE: &str = "tests/tests/labs/queue/mod.rs";
const QUEUE_FAULTS: &str = "tests/tests/labs/queue/faults.rs";
const NODES: &str = "tests/tests/labs/queue/nodes.rs";
const DATABASE: &str = "tests/tests/labs/queue/database.rs";
const POSTGRES: &str = "tests/tests/labs/queue/postgres.rs";
const CHAOS: &str = "tests/tests/labs/queue/chaos.rs";
const SHIMS: &str = "tests/tests/labs/queue/shims.rs";
const GPUS: &str = "tests/tests/labs/gpus/scheduling.rs";
const COPIES: &str = "tests/tests/labs/services/copies.rs";
const COPY_FAULTS: &str = "tests/tests/labs/services/faults.rs";
const SECRETS: &str = "tests/tests/labs/services/secrets.rs";
const TRANSFERS: &str = "tests/tests/labs/services/transfers.rs";
const ROUTES: &str = "tests/tests/labs/services/routes.rs";
const SYSTEMD: &str = "tests/tests/labs/systemd.rs";

pub const SECTIONS: &[(&str, &[Promise])] = &[
    (
        "The queue",
        &[
            (
                "a job is saved at its time limit, and resumes",
                QUEUE,
                "time_limits_are_outlived_in_a_shared_folder_and_as_a_guest",
            ),
            (
                "jobs move or are parked for wide and urgent ones",
                QUEUE,
                "room_is_made_for_wide_and_urgent_jobs",
            ),
            (
                "jobs go on through a reboot of each node",
                "tests/tests/labs/queue/homes.rs",
                "thirty_jobs_outlive_a_reboot_of_each_node",
            ),
            (
                "running jobs do not notice the loss of a daemon or of the queue's node",
                QUEUE_FAULTS,
                "jobs_do_not_notice_the_loss_of_daemons_or_of_the_queues_node",
            ),
            (
                "a job that is lost with its node starts again, and never runs twice",
                QUEUE_FAULTS,
                "a_job_starts_again_when_its_node_is_lost_and_never_runs_twice",
            ),
            (
                "no job is lost or completed twice when daemons are killed",
                QUEUE_FAULTS,
                "no_job_is_lost_or_completed_twice_under_kills",
            ),
            (
                "`srun` and `mosq run` lose no input or output when a daemon restarts",
                QUEUE_FAULTS,
                "steps_lose_no_byte_when_the_daemons_between_command_and_ranks_restart",
            ),
            ("a full disk loses no job", QUEUE_FAULTS, "a_full_disk_refuses_and_loses_nothing"),
            (
                "with PostgreSQL, another node takes over the queue",
                POSTGRES,
                "another_node_takes_the_queue_over_with_postgresql",
            ),
            (
                "a node that cannot start jobs closes itself, and fails none",
                NODES,
                "a_node_without_its_shared_folder_closes_itself",
            ),
            (
                "no job exhausts a node's memory",
                NODES,
                "without_a_server_a_job_grows_into_free_memory_and_no_further",
            ),
            (
                "a finished job does not run again",
                NODES,
                "a_job_that_has_ended_without_a_server_does_not_run_again_after_a_reboot",
            ),
            (
                "jobs and services outlive the loss of the database",
                DATABASE,
                "jobs_and_services_outlive_the_loss_of_the_database",
            ),
            (
                "a backup leads from SQLite to PostgreSQL",
                POSTGRES,
                "a_backup_leads_from_sqlite_to_postgresql_while_jobs_run",
            ),
            (
                "PostgreSQL is reached by TLS",
                POSTGRES,
                "the_connection_has_tls_and_checks_the_server_as_sslmode_says",
            ),
            (
                "whoever can write the database cannot run a job",
                POSTGRES,
                "whoever_writes_the_database_runs_no_job_as_another_user",
            ),
            (
                "random faults lose and double nothing",
                CHAOS,
                "nothing_is_lost_doubled_or_falsely_reported_with_sqlite",
            ),
            ("Slurm's commands work", SHIMS, "slurms_commands_answer_as_slurm_does"),
            ("Grid Engine's commands work", SHIMS, "grid_engines_commands_answer_as_grid_engine_does"),
            (
                "`mpiexec` starts its ranks on the job's nodes",
                SHIMS,
                "mpiexec_starts_its_ranks_on_the_nodes_of_its_job",
            ),
            (
                "a job can open only its own GPUs (tested with stand-ins)",
                GPUS,
                "a_job_can_open_only_its_own_gpus",
            ),
            (
                "a failed GPU gets no jobs (tested with stand-ins)",
                GPUS,
                "a_failed_gpu_is_out_of_service_until_it_is_well",
            ),
        ],
    ),
    (
        "Services and routes",
        &[
            (
                "copies are kept running, scaled and restarted",
                COPIES,
                "copies_are_kept_running_scaled_and_restarted",
            ),
            (
                "an evacuation moves a copy, or replaces one that is tied to its node",
                COPIES,
                "an_evacuation_moves_one_copy_and_replaces_another",
            ),
            (
                "a copy leaves a crowded node with its memory",
                COPIES,
                "a_copy_leaves_a_crowded_node_with_its_memory",
            ),
            (
                "a copy goes on from its checkpoint when its node dies",
                COPY_FAULTS,
                "a_copy_goes_on_from_its_checkpoint_when_its_node_dies",
            ),
            ("a single copy never runs twice", COPY_FAULTS, "a_single_copy_never_runs_twice"),
            (
                "a copy with an address takes its clients along",
                COPY_FAULTS,
                "a_copy_takes_its_address_and_its_clients_along",
            ),
            (
                "the end of a cut ends no copy that was with the majority",
                COPY_FAULTS,
                "the_end_of_a_cut_ends_no_copy_that_was_with_the_majority",
            ),
            (
                "a single copy outlives the planned switch-off of all other nodes",
                COPY_FAULTS,
                "one_node_outlasts_the_planned_switch_off_of_the_others",
            ),
            (
                "a service cannot publish its log or its checkpoints",
                SECRETS,
                "a_file_server_has_neither_its_log_nor_its_memory_in_its_folder",
            ),
            (
                "a download outlasts an evacuation and a restart",
                TRANSFERS,
                "a_download_outlasts_an_evacuation_and_a_restart",
            ),
            ("requests are routed by port, host and path", ROUTES, "requests_go_by_port_host_and_path"),
            (
                "requests wait for an only copy that restarts or moves",
                ROUTES,
                "requests_wait_for_an_only_copy_that_restarts_and_moves",
            ),
            ("a route's address outlives its node", ROUTES, "an_address_of_ipv6_outlives_its_node"),
            (
                "no request of HTTP, TLS, SMTP or PostgreSQL fails in a rolling reboot",
                ROUTES,
                "no_request_of_real_clients_fails_through_a_rolling_reboot",
            ),
        ],
    ),
    (
        "The package under systemd",
        &[
            (
                "queue jobs and services go on through `systemctl reboot`",
                SYSTEMD,
                "jobs_and_a_service_go_on_through_a_reboot_of_each_node",
            ),
            (
                "a logout leaves a job its shared memory and semaphores",
                SYSTEMD,
                "a_logout_leaves_a_job_its_shared_memory_and_semaphores",
            ),
            (
                "a removal evacuates the node, and a purge leaves no process",
                SYSTEMD,
                "a_removal_evacuates_and_a_purge_leaves_nothing",
            ),
            (
                "a job of two nodes goes on through an upgrade",
                SYSTEMD,
                "a_job_of_two_nodes_goes_on_through_an_upgrade_of_both",
            ),
            (
                "the queue's jobs lie in `migd.slice`",
                SYSTEMD,
                "jobs_lie_in_a_scope_and_keep_their_limits_when_systemd_reloads",
            ),
            (
                "what an earlier release has stored is resumed",
                "tests/tests/labs/stored.rs",
                "a_cluster_of_18e70974_goes_on_with_all_that_it_has_stored",
            ),
        ],
    ),
];
