// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {TransientSlot} from "@openzeppelin/contracts/utils/TransientSlot.sol";
import {IMarket} from "../../interfaces/IMarket.sol";
import {Claim, Lease, LeaseId, NEVER, Terms} from "../../interfaces/Types.sol";
import {Deployment, JobState, JobStates, MarketState, StoredPosition} from "./JobStates.sol";
import {JobTerms} from "./JobTerms.sol";

/// @title Reservations
/// @notice Starts and ends leases, and decides how much stake an account has at risk in a job, and for how long.
/// @dev A job reserves its stake times the most slots that the account has held there at once. A slash takes one half
/// of that, and burnt deposits at most the other half. So no job takes what another has reserved, unless it punishes
/// a lease after the end of its own reservation. Most reservations end without a transaction: see `reservedUntil`.
/// This library is linked into the market, and runs on the market's storage. So its events come from the market.
library Reservations {
    using JobStates for JobState;
    using JobStates for Lease;
    using JobTerms for Terms;
    using TransientSlot for TransientSlot.BooleanSlot;

    /// @dev These limits of one account bound the gas of a claim and of an unbonding.
    uint256 private constant MAX_HELD_SLOTS = 64;
    uint256 private constant MAX_RESERVING_JOBS = 64;
    /// @dev A lease that has left can have an update in this many more records.
    uint32 private constant LATE_RECORDS = 2;

    /// @notice Starts a lease in an open job, and returns its number. See `IMarket.claimSlot`.
    function claim(
        MarketState storage market,
        JobState storage state,
        Deployment memory deployment,
        uint16 slot,
        address worker
    ) external returns (uint32 number) {
        if (slot >= state.terms.slotCount()) revert IMarket.UnknownSlot(slot);
        if (!state.terms.allowsWorker(worker)) revert IMarket.WorkerNotAllowed(worker);
        if (deployment.vault.bannedAt(worker) != 0) revert IMarket.WorkerIsBanned(worker);
        if (_isHeld(state, deployment, LeaseId(slot, state.newestLease[slot]))) revert IMarket.SlotTaken(slot);
        _pruneClaims(market, deployment, worker);
        if (market.claims[worker].length == MAX_HELD_SLOTS) revert IMarket.TooManySlots(MAX_HELD_SLOTS);
        _reserve(market, state, deployment, worker);

        ++state.job.openLeases;
        number = ++state.newestLease[slot];
        Lease storage lease = state.leases[slot][number];
        lease.worker = worker;
        lease.endsAt = NEVER;
        lease.key = msg.sender;
        lease.claimedAt = uint40(block.timestamp);
        lease.job = state.id;
        lease.id = LeaseId(slot, number);
        market.claims[worker].push(Claim(state.id, lease.id));
        emit IMarket.SlotClaimed(state.id, worker, lease.id, msg.sender);
    }

    /// @notice Ends a lease at its worker's wish. See `IMarket.leaveSlot`.
    function leaveSlot(
        JobState storage state,
        Deployment memory deployment,
        Lease storage lease,
        uint32 minHoldPeriod
    ) external {
        deployment.vault.requireActsFor(lease.worker, msg.sender);
        uint40 endsAt = _leaseEndsAt(state, deployment, lease);
        if (block.timestamp >= endsAt) revert IMarket.LeaseHasEnded(endsAt);
        uint40 heldUntil = JobStates.earlier(lease.claimedAt + minHoldPeriod, state.job.closesAt);
        if (block.timestamp < heldUntil) revert IMarket.TooEarlyToLeave(heldUntil);
        _endLease(state, lease);
        StoredPosition storage position = state.positions[lease.worker];
        position.leftAt = uint40(block.timestamp);
        position.lastLateRound = state.job.rounds + LATE_RECORDS;
        emit IMarket.SlotLeft(state.id, lease.worker, lease.id);
    }

    /// @notice Drops the leases that the job's newest record names.
    function drop(
        MarketState storage market,
        JobState storage state,
        Deployment memory deployment,
        LeaseId[] calldata dropped,
        LeaseId[] calldata faulty
    ) external {
        // A search of the faulty leases for each drop would take quadratic time, so they are marked first.
        for (uint256 i = 0; i < faulty.length; ++i) {
            _faultMark(state, faulty[i]).tstore(true);
        }
        uint128 burnt = 0;
        for (uint256 i = 0; i < dropped.length; ++i) {
            burnt += _drop(market, state, deployment, dropped[i]);
        }
        deployment.vault.burn(burnt);
    }

    /// @notice Bans the account of a lease, and moves half of what it has reserved in the job to the vault's escrow.
    function slash(
        JobState storage state,
        Deployment memory deployment,
        Lease storage lease,
        address key,
        address reporter
    ) external returns (uint128) {
        if (reporter != state.terms.verifier) revert IMarket.NotVerifierOfJob(reporter);
        if (key != lease.key) revert IMarket.WrongKey(lease.key);
        StoredPosition storage position = state.positions[lease.worker];
        if (position.slashed) revert IMarket.AlreadySlashed();
        uint40 until = slashableUntil(position, _leaseEndsAt(state, deployment, lease), deployment.slashablePeriod);
        if (block.timestamp >= until) revert IMarket.NoLongerSlashable(until);
        position.slashed = true;
        lease.slashed = true;
        lease.slashedBlock = uint64(block.number);
        deployment.vault.ban(lease.worker);
        return deployment.vault.seize(lease.worker, stakeOf(state, position) / 2);
    }

    /// @notice Returns the stake of an account that all jobs together reserve now.
    function reservedStake(
        MarketState storage market,
        Deployment memory deployment,
        address worker
    ) external view returns (uint128 reserved) {
        bytes32[] storage jobs = market.reservingJobs[worker];
        for (uint256 i = 0; i < jobs.length; ++i) {
            JobState storage state = market.jobs[jobs[i]];
            if (reservedUntil(state, deployment, worker) != 0) reserved += stakeOf(state, state.positions[worker]);
        }
    }

    /// @notice Returns when a job frees an account's stake if nothing else happens, or 0 if it reserves none now.
    function reservedUntil(
        JobState storage state,
        Deployment memory deployment,
        address worker
    ) public view returns (uint40 until) {
        StoredPosition storage position = state.positions[worker];
        if (position.slashed || !position.listed) return 0;
        if (position.held != 0) return NEVER;
        if (position.openLeases != 0) {
            // A ban ends the leases, but a record can still have their last updates.
            uint40 bannedAt = deployment.vault.bannedAt(worker);
            until = bannedAt == 0 ? NEVER : bannedAt + deployment.slashablePeriod;
        } else if (state.job.rounds < position.lastLateRound) {
            until = position.leftAt + deployment.slashablePeriod;
        }
        until = JobStates.earlier(until, state.endsAt(deployment.registry));
        until = JobStates.later(until, position.lockedUntil);
        if (block.timestamp >= until) return 0;
    }

    /// @notice Adds a job to those that may reserve an account's stake. Late work or a late drop adds it again.
    /// @dev It skips an account whose list is full, because no worker may make a record revert.
    function list(MarketState storage market, JobState storage state, address worker) internal {
        StoredPosition storage position = state.positions[worker];
        if (position.listed || market.reservingJobs[worker].length == MAX_RESERVING_JOBS) return;
        position.listed = true;
        market.reservingJobs[worker].push(state.id);
    }

    /// @notice Keeps a stake reserved and slashable for one slashable period from now.
    function lock(StoredPosition storage position, Deployment memory deployment) internal {
        position.lockedUntil = uint40(block.timestamp) + deployment.slashablePeriod;
    }

    /// @notice Returns the time before which a report about a lease can slash its account.
    function slashableUntil(
        StoredPosition storage position,
        uint40 leaseEndsAt,
        uint32 slashablePeriod
    ) internal view returns (uint40) {
        if (position.slashed) return 0;
        if (position.held != 0) return NEVER;
        return JobStates.later(leaseEndsAt + slashablePeriod, position.lockedUntil);
    }

    /// @notice Returns the amount of an account's newest reservation, which may have ended.
    function stakeOf(JobState storage state, StoredPosition storage position) internal view returns (uint128) {
        return uint128(state.terms.stake) * position.reservedSlots;
    }

    /// @dev Each claim needs the whole reservation to be there. So a burnt deposit must be replaced first.
    function _reserve(
        MarketState storage market,
        JobState storage state,
        Deployment memory deployment,
        address worker
    ) private {
        uint128 elsewhere = _pruneJobs(market, deployment, worker);
        StoredPosition storage position = state.positions[worker];
        if (position.reservedSlots == 0) state.workers.push(worker); // This is its first claim in the job.
        if (position.listed) {
            elsewhere -= stakeOf(state, position);
        } else {
            position.reservedSlots = 0;
            list(market, state, worker);
            if (!position.listed) revert IMarket.TooManyJobs(MAX_RESERVING_JOBS);
        }
        ++position.openLeases;
        if (position.openLeases > position.reservedSlots) position.reservedSlots = position.openLeases;
        position.burntDeposits = 0;
        deployment.vault.requireReservable(worker, msg.sender, elsewhere, stakeOf(state, position));
    }

    /// @dev A lease with recorded steps keeps its deposit unless it is faulty, because an outage at the coordinator
    /// looks like silence. The dropping record's own steps count. Leaving first saves no deposit.
    function _drop(
        MarketState storage market,
        JobState storage state,
        Deployment memory deployment,
        LeaseId calldata id
    ) private returns (uint128 burnt) {
        Lease storage lease = state.requireLease(id.slot, id.lease);
        if (lease.dropped) return 0;
        lease.dropped = true;
        _endLease(state, lease);
        address worker = lease.worker;
        bool isFaulty = _faultMark(state, id).tload();
        if (isFaulty) {
            lock(state.positions[worker], deployment);
            list(market, state, worker);
        }
        if (isFaulty || lease.earned == 0) {
            lease.burnt = true;
            burnt = deployment.vault.seize(worker, _countDeposit(state, state.positions[worker]));
        }
        emit IMarket.WorkerDropped(state.id, worker, id, burnt);
    }

    /// @dev Returns what a drop burns. Many leases share one stake, and their deposits must leave enough for a slash.
    function _countDeposit(JobState storage state, StoredPosition storage position) private returns (uint128) {
        uint256 deposit = state.terms.deposit;
        uint256 reserved = stakeOf(state, position);
        uint256 left = Math.saturatingSub(reserved - reserved / 2, deposit * position.burntDeposits);
        ++position.burntDeposits;
        return uint128(Math.min(deposit, left));
    }

    function _endLease(JobState storage state, Lease storage lease) private {
        if (lease.endsAt != NEVER) return;
        lease.endsAt = uint40(block.timestamp);
        --state.job.openLeases;
        --state.positions[lease.worker].openLeases;
    }

    /// @dev Forgets the worker's leases that have ended.
    function _pruneClaims(MarketState storage market, Deployment memory deployment, address worker) private {
        Claim[] storage claims = market.claims[worker];
        for (uint256 i = claims.length; i > 0; --i) {
            if (_isHeld(market.jobs[claims[i - 1].job], deployment, claims[i - 1].id)) continue;
            claims[i - 1] = claims[claims.length - 1];
            claims.pop();
        }
    }

    /// @dev Forgets the worker's reservations that have ended, and returns the sum of the others.
    function _pruneJobs(
        MarketState storage market,
        Deployment memory deployment,
        address worker
    ) private returns (uint128 reserved) {
        bytes32[] storage jobs = market.reservingJobs[worker];
        for (uint256 i = jobs.length; i > 0; --i) {
            JobState storage state = market.jobs[jobs[i - 1]];
            StoredPosition storage position = state.positions[worker];
            if (reservedUntil(state, deployment, worker) != 0) {
                reserved += stakeOf(state, position);
            } else {
                position.listed = false;
                jobs[i - 1] = jobs[jobs.length - 1];
                jobs.pop();
            }
        }
    }

    function _isHeld(
        JobState storage state,
        Deployment memory deployment,
        LeaseId memory id
    ) private view returns (bool) {
        return block.timestamp < _leaseEndsAt(state, deployment, state.leases[id.slot][id.lease]);
    }

    function _leaseEndsAt(
        JobState storage state,
        Deployment memory deployment,
        Lease storage lease
    ) private view returns (uint40) {
        return lease.leaseEndsAt(deployment.vault, state.endsAt(deployment.registry));
    }

    /// @dev The record's digest is part of the key, because one transaction can carry several records.
    function _faultMark(JobState storage state, LeaseId calldata id) private view returns (TransientSlot.BooleanSlot) {
        return TransientSlot.asBoolean(keccak256(abi.encode(state.job.newestRecord, id)));
    }
}
