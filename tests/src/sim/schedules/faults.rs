//! The faults of the simulation of schedules, and the recovery from each.

use super::{Action, BEGIN, DAY, Event, HOUR, Ms, NODES, NodeLiveness, Sim, facts, node_id};

impl Sim {
    /// Waits for the next planned time, causes a fault there, and repairs it.
    pub(super) fn fault(&mut self) {
        let schedules = self.services.iter().flat_map(|row| &row.spec.schedule);
        let next = schedules.filter_map(|schedule| schedule.timetable(BEGIN).ok()?.next(self.now + 5_000)).min();
        self.run_until(next.unwrap_or(self.now + 5_000) - 3_000);
        let host = usize::try_from(self.rng.next_u64() % NODES as u64).unwrap_or(0);
        let lead = self.between(0, 6_000);
        self.record.totals.faults += 1;
        match self.between(0, 10) {
            0..4 => self.kill_between_steps(),
            4 | 5 => self.cut_power(lead, &[host]),
            6 => self.cut_power(lead, &Vec::from_iter(0..NODES)),
            7 => self.partition(lead, host),
            8 => self.set_wrong_clock(host),
            _ => self.suspect(host),
        }
        self.run_for(60_000);
    }

    pub(super) fn kill(&mut self, host: usize) {
        self.hosts[host].core = None;
        self.hosts[host].deaths += 1;
    }

    /// Kills the process that performs one of the next actions. Its containers go on.
    fn kill_between_steps(&mut self) {
        self.fuse = Some(self.between(1, 14));
        for _ in 0..20 {
            if self.fuse.is_some() {
                self.run_for(500);
            }
        }
        self.fuse = None;
        self.stay_broken(2_000, 20_000);
        self.repair();
    }

    fn cut_power(&mut self, lead: Ms, hosts: &[usize]) {
        self.run_for(lead);
        for host in hosts {
            self.kill(*host);
            let containers = std::mem::take(&mut self.hosts[*host].containers);
            containers.keys().for_each(|id| self.record.lost_power(id, self.now));
        }
        self.stay_broken(10_000, 2 * HOUR);
        self.repair();
    }

    fn partition(&mut self, lead: Ms, host: usize) {
        self.run_for(lead);
        let began = self.now;
        self.hosts[host].side = 1;
        self.stay_broken(5_000, HOUR);
        self.hosts[host].side = 0;
        self.repair();
        self.record.partitions.push(began..self.now);
    }

    /// Moves one clock by up to a month. Its node reads it once before it has measured its peers.
    fn set_wrong_clock(&mut self, host: usize) {
        let step = self.between(0, 60 * DAY).cast_signed() - (30 * DAY).cast_signed();
        for step in [step, -step] {
            self.hosts[host].skew += step;
            let unix_ms = self.now.saturating_add_signed(self.hosts[host].skew);
            self.handle(host, Event::Clocks { unix_ms, peers: vec![0; NODES - 1] });
            for _ in 0..5 {
                self.run_for(5_000);
                self.read_clocks();
            }
            self.run_for(HOUR / 4);
        }
    }

    /// Lets one node suspect all others, so that two nodes take themselves for the steward.
    fn suspect(&mut self, host: usize) {
        for peer in (0..NODES).filter(|peer| *peer != host) {
            self.believe(host, peer, NodeLiveness::Suspect);
        }
        self.run_for(10_000);
        self.detect();
    }

    fn stay_broken(&mut self, shortest: Ms, longest: Ms) {
        let time = self.between(shortest, longest);
        self.run_for(1_000);
        self.detect();
        self.run_for(time - 1_000);
    }

    /// Starts the dead processes. The nodes then find each other, and compare their tables.
    fn repair(&mut self) {
        for host in 0..NODES {
            if self.hosts[host].core.is_none() {
                self.start(host);
            }
        }
        let delay = self.between(100, 2_000);
        self.run_for(delay);
        self.detect();
        for from in 0..NODES {
            (0..NODES).filter(|to| *to != from).for_each(|to| self.synchronize(from, to));
        }
        self.read_clocks();
    }

    fn detect(&mut self) {
        for host in 0..NODES {
            for peer in (0..NODES).filter(|peer| *peer != host) {
                let liveness = if self.reaches(host, peer) { NodeLiveness::Alive } else { NodeLiveness::Down };
                self.believe(host, peer, liveness);
            }
        }
    }

    fn believe(&mut self, host: usize, peer: usize, liveness: NodeLiveness) {
        if self.hosts[host].believed.insert(peer, liveness) != Some(liveness) {
            self.handle(host, Event::Member { node: node_id(peer), liveness });
            self.handle(host, facts(peer));
        }
    }

    /// Sends the rows that differ. Rows that are still on their way arrive first.
    fn synchronize(&mut self, from: usize, to: usize) {
        let in_flight = self.due.extract_if(.., |_, due| matches!(due, super::Due::Sent { .. }));
        in_flight.collect::<Vec<_>>().into_iter().for_each(|(_, due)| self.deliver(due));
        let owner = node_id(from);
        let source = &self.hosts[from];
        let target = &self.hosts[to];
        let mut changes = Vec::new();
        for (name, (version, row)) in &source.rollouts {
            if target.rollouts.get(name).is_none_or(|(stored, _)| stored < version) {
                changes.push((*version, Action::PutRollout(name.clone(), row.clone())));
            }
        }
        let new =
            source.instances.values().filter(|row| row.node == owner && target.instances.get(&row.id) != Some(row));
        changes.extend(new.map(|row| (0, Action::PutInstance(Box::new(row.clone())))));
        let gone = target.instances.values().filter(|row| row.node == owner && !source.instances.contains_key(&row.id));
        changes.extend(gone.map(|row| (0, Action::DropInstance(row.id.clone()))));
        changes.iter().for_each(|(version, action)| self.receive(from, to, *version, action));
    }

    fn read_clocks(&mut self) {
        for host in 0..NODES {
            let skew = self.hosts[host].skew;
            let peers = (0..NODES).filter(|peer| *peer != host).map(|peer| self.hosts[peer].skew - skew).collect();
            self.handle(host, Event::Clocks { unix_ms: self.now.saturating_add_signed(skew), peers });
        }
    }
}
