//! Tells which selectors of a rule can never match, whatever the hardware and the services are.

use super::is_derived;
use crate::metrics::names::{is_reserved, is_sampled, job_of};
use promql::{Query, Range};
use regex::Regex;
use std::sync::LazyLock;

/// A pattern for each group of reserved names that are stored outside rings.
const RECORDED: &str = "
    node_(arp_entries|context_switches_total|cpu_guest_seconds_total|forks_total|intr_total|os_info)
    node_bonding_(active|slaves)
    node_cooling_device_(cur|max)_state
    node_disk_((reads|writes|discards)_merged|discards_completed|discarded_sectors|flush_requests)_total
    node_disk_(io_now|((read|write|discard|io|flush_requests)_time|io_time_weighted)_seconds_total)
    node_edac_(un)?correctable_errors_total
    node_entropy_(available|pool_size)_bits
    node_filefd_(allocated|maximum)
    node_filesystem_(device_error|readonly|files|files_free)
    node_hwmon_(chip_names|sensor_label|temp_alarm|temp_(max_|crit_|crit_hyst_|crit_alarm_)?celsius)
    node_md_(state|disks|disks_required)
    node_memory_([A-Z].*_bytes|HugePages_.+)
    node_netstat_(.+_InErrors|Ip_Forwarding|Ip(Ext|6)_(In|Out)Octets|Icmp6?_(In|Out)Msgs)
    node_netstat_Tcp_((Active|Passive)Opens|CurrEstab|MaxConn|(In|Out|Retrans)Segs|InErrs|OutRsts)
    node_netstat_TcpExt_(Listen(Drops|Overflows)|Syncookies(Failed|Recv|Sent))
    node_netstat_TcpExt_TCP(SynRetrans|Timeouts|OFOQueue|RcvQDrop)
    node_netstat_Udp6?_((In|Out)Datagrams|NoPorts|(Rcv|Snd)bufErrors)
    node_network_(carrier|carrier_changes_total|dormant|flags|iface_id|info|(mtu|speed)_bytes|protocol_type|up)
    node_network_receive_(fifo|frame|compressed|multicast)_total
    node_network_transmit_((fifo|colls|carrier|compressed)_total|queue_length)
    node_nf_conntrack_entries(_limit)?
    node_power_supply_online
    node_processes_(threads|pids|max_threads|max_processes)
    node_procs_(running|blocked)
    node_schedstat_(running_seconds|waiting_seconds|timeslices)_total
    node_scrape_collector_(success|duration_seconds)
    node_sockstat_.+
    node_softnet_(processed|dropped|times_squeezed)_total
    node_time_clocksource_(available|current)_info
    node_timex_(sync_status|status|frequency_adjustment_ratio|loop_time_constant)
    node_timex_(offset|maxerror|estimated_error|tick|tai_offset)_seconds
    node_vmstat_(oom_kill|pgfault|pgmajfault|(pgpg|pswp)(in|out))
    shoal_(certificate_expiry_timestamp|mirror_delay|volume_standby_age)_seconds
    shoal_(conditions|node_up|service_replicas_(wanted|ready))
    shoal_backup_(copies|failures|last_size_bytes|last_(success_timestamp|duration|frozen)_seconds)
    shoal_job_(tasks|last_run_success|last_(run_duration|run_timestamp|success_timestamp)_seconds)
    shoal_route_(requests_total|errors_total|response_seconds_(bucket|count|sum))";

/// Describes each selector of `query` that no series can match. `recorded` has the names of the
/// known recording rules. By convention, a name with a colon is that of a further one.
pub fn dead_selectors(query: &Query, recorded: &[&str]) -> Vec<String> {
    let describe = |selection: promql::Selection| {
        let is_own = |name: &&str| is_reserved(name) && !name.contains(':') && !recorded.contains(name);
        let name = selection.selector.name().filter(is_own)?;
        if !can_exist(name) {
            return Some(format!("shoal never stores {name}; a scraped exporter would give exported_{name}"));
        }
        let job = job_of(name);
        // The series of the whole mesh have no job.
        let is_excluded = job != "shoal" && !selection.selector.allows("job", job);
        is_excluded.then(|| format!("the selector of {name} matches nothing; write job=\"{job}\""))
    };
    let mut found: Vec<String> = query.selections(Range::instant(0)).into_iter().filter_map(describe).collect();
    found.sort();
    found.dedup();
    found
}

/// Returns true if shoal stores or derives a metric with this reserved name on some host.
pub fn can_exist(name: &str) -> bool {
    static PATTERN: LazyLock<Regex> = LazyLock::new(|| {
        let groups = Vec::from_iter(RECORDED.split_whitespace()).join("|");
        Regex::new(&format!("^({groups})$")).expect("the pattern is valid")
    });
    is_sampled(name) || is_derived(name) || PATTERN.is_match(name)
}
