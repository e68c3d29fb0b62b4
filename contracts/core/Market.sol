// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {SafeCast} from "@openzeppelin/contracts/utils/math/SafeCast.sol";
import {BitMaps} from "@openzeppelin/contracts/utils/structs/BitMaps.sol";
import {EnumerableSet} from "@openzeppelin/contracts/utils/structs/EnumerableSet.sol";
import {IMarket} from "../interfaces/IMarket.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {IVerifierRegistry} from "../interfaces/IVerifierRegistry.sol";
import {
    BadConfig,
    Bounds,
    Claim,
    Config,
    Job,
    Lease,
    LeaseId,
    Position,
    RoundRecord,
    Settlement,
    StepTotals,
    Terms
} from "../interfaces/Types.sol";
import {Deployment, JobState, JobStates, MarketState, StoredPosition} from "./libraries/JobStates.sol";
import {JobTerms} from "./libraries/JobTerms.sol";
import {Payroll} from "./libraries/Payroll.sol";
import {Reservations} from "./libraries/Reservations.sol";
import {RoundRecords} from "./libraries/RoundRecords.sol";

/// @title Market
/// @notice Keeps the jobs, their leases and their pay. See `IMarket`.
/// @dev The rules of pay are in the linked library `Payroll`, and those of leases and stake in `Reservations`.
/// `Terms` are taken in memory, because reading them from calldata takes much more code.
contract Market is IMarket {
    using BitMaps for BitMaps.BitMap;
    using EnumerableSet for EnumerableSet.Bytes32Set;
    using JobStates for JobState;
    using JobStates for Lease;
    using JobTerms for Terms;
    using RoundRecords for RoundRecord;
    using SafeCast for uint256;

    uint40 private constant MAX_IDLE_PERIOD = 1 days;

    IVerifierRegistry public immutable registry;
    IStakeVault public immutable vault;
    address public immutable coordinator;
    uint16 public immutable coordinatorFeeBps;
    uint32 public immutable acceptancePeriod;
    uint32 public immutable minHoldPeriod;
    uint32 public immutable gracePeriod;
    uint32 public immutable slashablePeriod;
    uint96 public immutable minStake;
    uint96 public immutable minDeposit;

    uint40 public jobCount;
    mapping(uint64 number => bytes32 job) public jobByNumber;

    Bounds private _bounds;
    MarketState private _state;
    EnumerableSet.Bytes32Set private _unrefundedJobs;

    constructor(Config memory config, IStakeVault vault_, IVerifierRegistry registry_) {
        _validateConfig(config);
        vault = vault_;
        registry = registry_;
        coordinator = config.coordinator;
        coordinatorFeeBps = config.coordinatorFeeBps;
        acceptancePeriod = config.acceptancePeriod;
        minHoldPeriod = config.minHoldPeriod;
        gracePeriod = config.gracePeriod;
        slashablePeriod = vault_.unbondingPeriod();
        minStake = config.minStake;
        minDeposit = config.minDeposit;
        _bounds = config.bounds;
    }

    /// @inheritdoc IMarket
    function postJob(Terms memory terms, bytes32 salt) external returns (bytes32 jobId) {
        terms.validate(_bounds, minStake, minDeposit);
        registry.requireAdmitted(terms.verifier);
        jobId = jobIdOf(terms, msg.sender, salt);
        JobState storage state = _state.jobs[jobId];
        Job storage job = state.job;
        if (job.submitter != address(0)) revert JobExists(jobId);

        state.id = jobId;
        state.terms = terms;
        job.submitter = msg.sender;
        job.closesAt = JobStates.earlier(_now() + acceptancePeriod, terms.deadline);
        job.endsAt = job.closesAt;
        job.budget = budgetOf(terms);
        job.number = ++jobCount;
        job.postedAt = _now();
        job.newestRecord = jobId;
        job.newestRecordBlock = uint48(block.number);
        jobByNumber[job.number] = jobId;
        _unrefundedJobs.add(jobId);
        emit JobPosted(jobId, msg.sender, job.number, job.budget);
        Payroll.fund(state, _deployment());
    }

    /// @inheritdoc IMarket
    function closeJob(bytes32 jobId) external {
        Job storage job = _requireOpenJob(jobId).job;
        vault.requireActsFor(job.submitter, msg.sender);
        job.closesAt = _now();
        job.endsAt = job.claimed ? _now() + gracePeriod : _now();
        emit JobClosed(jobId, job.endsAt);
        if (!job.claimed) refundJob(jobId);
    }

    /// @inheritdoc IMarket
    function refundJob(bytes32 jobId) public {
        JobState storage state = _requireJob(jobId);
        Job storage job = state.job;
        if (job.refunded) revert AlreadyRefunded();
        if (!job.claimed) job.endsAt = job.closesAt;
        if (_now() < _jobEndsAt(state)) revert JobHasNotEnded(job.endsAt);
        Payroll.refund(state, _deployment());
        if (job.refunded) _unrefundedJobs.remove(jobId);
    }

    /// @inheritdoc IMarket
    function claimSlot(bytes32 jobId, uint16 slot, address worker) external returns (LeaseId memory id) {
        JobState storage state = _requireOpenJob(jobId);
        if (state.job.rounds == 0) revert JobNotAccepted();
        state.job.claimed = true;
        id.slot = slot;
        id.lease = Reservations.claim(_state, state, _deployment(), slot, worker);
        _scheduleClose(state);
    }

    /// @inheritdoc IMarket
    function leaveSlot(bytes32 jobId, LeaseId calldata id) external {
        JobState storage state = _state.jobs[jobId];
        Reservations.leaveSlot(state, _deployment(), _requireLease(state, id), minHoldPeriod);
        _scheduleClose(state);
    }

    /// @inheritdoc IMarket
    function closeRound(RoundRecord calldata record) external returns (bytes32 digest) {
        JobState storage state = _requireOwnJob(record.job);
        Job storage job = state.job;
        uint40 endsAt = _jobEndsAt(state);
        if (_now() >= endsAt) revert JobHasEnded(endsAt);
        if (record.parent != job.newestRecord) revert WrongParent(job.newestRecord);
        if (!record.fits(state.terms.slotCount())) revert RecordTooLarge();

        digest = keccak256(abi.encode(record));
        emit RoundClosed(record.job, digest, job.newestRecordBlock, record);
        job.newestRecord = digest;
        job.newestRecordBlock = uint48(block.number);
        if (++job.rounds == 1) {
            job.acceptedAt = _now();
            _scheduleClose(state);
        }
        if (record.last) {
            job.closesAt = JobStates.earlier(job.closesAt, _now());
            job.endsAt = _now();
        }
        Payroll.recordWork(_state, state, _deployment(), record.work);
        if (record.dropped.length != 0) _dropLeases(state, record);
    }

    /// @inheritdoc IMarket
    function settle(bytes32 jobId, Settlement[] calldata settlements) external {
        Payroll.settle(_requireOwnJob(jobId), _deployment(), settlements);
    }

    /// @inheritdoc IMarket
    function resolvePay(bytes32 jobId, address worker, bool frozen, bool release) external {
        Payroll.resolve(_requireJob(jobId), _deployment(), worker, frozen, release);
    }

    /// @inheritdoc IMarket
    function slashStake(
        bytes32 jobId,
        LeaseId calldata id,
        address key,
        address reporter
    ) external returns (address worker, uint128 amount) {
        if (msg.sender != vault.court()) revert NotCourt(msg.sender);
        JobState storage state = _state.jobs[jobId];
        Lease storage lease = _requireLease(state, id);
        worker = lease.worker;
        amount = Reservations.slash(state, _deployment(), lease, key, reporter);
        Payroll.returnPay(state, _deployment(), worker);
    }

    /// @inheritdoc IMarket
    function getJob(bytes32 jobId) external view returns (Job memory job) {
        JobState storage state = _requireJob(jobId);
        job = state.job;
        uint40 endsAt = _jobEndsAt(state);
        job.lacksVerifier = endsAt < job.endsAt;
        job.closesAt = JobStates.earlier(job.closesAt, endsAt);
        job.endsAt = endsAt;
    }

    /// @inheritdoc IMarket
    function getTerms(bytes32 jobId) external view returns (Terms memory) {
        return _requireJob(jobId).terms;
    }

    /// @inheritdoc IMarket
    function newestLease(bytes32 jobId, uint16 slot) external view returns (uint32) {
        return _state.jobs[jobId].newestLease[slot];
    }

    /// @inheritdoc IMarket
    function getLease(bytes32 jobId, LeaseId calldata id) external view returns (Lease memory lease) {
        JobState storage state = _state.jobs[jobId];
        Lease storage stored = _requireLease(state, id);
        lease = stored;
        lease.endsAt = stored.leaseEndsAt(vault, _jobEndsAt(state));
        StoredPosition storage position = state.positions[lease.worker];
        lease.slashableUntil = Reservations.slashableUntil(position, lease.endsAt, slashablePeriod);
    }

    /// @inheritdoc IMarket
    function listJobs(uint256 start, uint256 end) external view returns (bytes32[] memory) {
        return _unrefundedJobs.values(start, end);
    }

    /// @inheritdoc IMarket
    function listWorkers(bytes32 jobId, uint256 start, uint256 end) external view returns (address[] memory page) {
        address[] storage workers = _requireJob(jobId).workers;
        page = new address[](Math.saturatingSub(Math.min(end, workers.length), start));
        for (uint256 i = 0; i < page.length; ++i) {
            page[i] = workers[start + i];
        }
    }

    /// @inheritdoc IMarket
    function listClaims(address worker) external view returns (Claim[] memory) {
        return _state.claims[worker];
    }

    /// @inheritdoc IMarket
    function listReservingJobs(address worker) external view returns (bytes32[] memory) {
        return _state.reservingJobs[worker];
    }

    /// @inheritdoc IMarket
    function bounds() external view returns (Bounds memory) {
        return _bounds;
    }

    /// @inheritdoc IMarket
    function hasSettlement(bytes32 jobId, uint32 number) external view returns (bool) {
        return _state.jobs[jobId].settlements.get(number);
    }

    /// @inheritdoc IMarket
    function reservedStake(address worker) external view returns (uint128) {
        return Reservations.reservedStake(_state, _deployment(), worker);
    }

    /// @inheritdoc IMarket
    function getPosition(bytes32 jobId, address worker) external view returns (Position memory position) {
        JobState storage state = _requireJob(jobId);
        StoredPosition storage stored = state.positions[worker];
        position.job = jobId;
        position.worker = worker;
        position.steps = StepTotals(stored.held, stored.released, stored.frozen, stored.burnt, stored.returned);
        position.reservedUntil = Reservations.reservedUntil(state, _deployment(), worker);
        if (position.reservedUntil != 0) position.reserved = Reservations.stakeOf(state, stored);
        if (stored.held != 0) position.heldSince = stored.heldSince;
        position.passes = stored.passes;
        position.slashed = stored.slashed;
    }

    /// @inheritdoc IMarket
    function jobIdOf(Terms memory terms, address submitter, bytes32 salt) public view returns (bytes32) {
        return keccak256(abi.encode(block.chainid, address(this), terms, submitter, salt));
    }

    /// @inheritdoc IMarket
    function budgetOf(Terms memory terms) public view returns (uint128) {
        uint128 pay = terms.wholePay().toUint128();
        return pay + Payroll.feeOn(pay, coordinatorFeeBps) + terms.storageFee;
    }

    /// @dev Dropping a lease that has left must not restart the day for which a job without workers stays open.
    function _dropLeases(JobState storage state, RoundRecord calldata record) private {
        uint16 openBefore = state.job.openLeases;
        Reservations.drop(_state, state, _deployment(), record.dropped, record.faulty);
        if (state.job.openLeases != openBefore) _scheduleClose(state);
    }

    /// @dev An open job closes at its deadline, or a day from now if it has no worker and gets none.
    function _scheduleClose(JobState storage state) private {
        Job storage job = state.job;
        if (_now() >= job.closesAt) return;
        uint40 closesAt = state.terms.deadline;
        if (job.openLeases == 0) closesAt = JobStates.earlier(closesAt, _now() + MAX_IDLE_PERIOD);
        job.closesAt = closesAt;
        job.endsAt = closesAt + gracePeriod;
    }

    function _jobEndsAt(JobState storage state) private view returns (uint40) {
        return state.endsAt(registry);
    }

    function _requireJob(bytes32 jobId) private view returns (JobState storage state) {
        state = _state.jobs[jobId];
        if (state.job.submitter == address(0)) revert UnknownJob(jobId);
    }

    /// @dev Reverts unless the sender acts for the job's verifier, and that verifier is still admitted.
    function _requireOwnJob(bytes32 jobId) private view returns (JobState storage state) {
        state = _requireJob(jobId);
        vault.requireActsFor(state.terms.verifier, msg.sender);
        registry.requireAdmitted(state.terms.verifier);
    }

    function _requireOpenJob(bytes32 jobId) private view returns (JobState storage state) {
        state = _requireJob(jobId);
        uint40 closesAt = JobStates.earlier(state.job.closesAt, _jobEndsAt(state));
        if (_now() >= closesAt) revert JobIsClosed(closesAt);
    }

    function _requireLease(JobState storage state, LeaseId calldata id) private view returns (Lease storage) {
        return state.requireLease(id.slot, id.lease);
    }

    function _deployment() private view returns (Deployment memory) {
        return Deployment(vault, registry, coordinator, coordinatorFeeBps, slashablePeriod);
    }

    function _now() private view returns (uint40) {
        return uint40(block.timestamp);
    }

    function _validateConfig(Config memory config) private pure {
        if (config.coordinator == address(0)) revert BadConfig("coordinator");
        if (config.coordinatorFeeBps > 10_000) revert BadConfig("coordinatorFeeBps");
        if (config.acceptancePeriod == 0) revert BadConfig("acceptancePeriod");
        if (config.gracePeriod == 0) revert BadConfig("gracePeriod");
        if (config.minStake == 0) revert BadConfig("minStake");
        if (config.minDeposit > config.minStake) revert BadConfig("minDeposit");
        if (config.bounds.maxStake < config.minStake) revert BadConfig("maxStake");
    }
}
