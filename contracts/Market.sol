// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {SafeCast} from "@openzeppelin/contracts/utils/math/SafeCast.sol";
import {BitMaps} from "@openzeppelin/contracts/utils/structs/BitMaps.sol";
import {EnumerableSet} from "@openzeppelin/contracts/utils/structs/EnumerableSet.sol";
import {IReservations} from "./interfaces/IReservations.sol";
import {Config} from "./libraries/Config.sol";
import {
    Claim,
    Deployment,
    Job,
    JobState,
    JobStates,
    Lease,
    MarketState,
    StoredPosition
} from "./libraries/JobStates.sol";
import {Bounds, JobTerms, Terms} from "./libraries/JobTerms.sol";
import {LeaseId, RoundRecord, RoundRecords} from "./libraries/RoundRecords.sol";
import {Settlement, StepTotals} from "./libraries/Settlements.sol";
import {Payroll} from "./Payroll.sol";
import {Reservations} from "./Reservations.sol";
import {StakeVault} from "./StakeVault.sol";
import {VerifierRegistry} from "./VerifierRegistry.sol";

/// @title Market
/// @notice Keeps fine-tuning jobs, the workers that claim their slots, and the round records that pay them.
/// @dev The life of a job:
/// 1. `postJob` escrows the budget. The job has one slot for each pipeline stage of each replica.
/// 2. The job's verifier accepts the job with its first round record, which pays the start fee.
/// 3. `claimSlot` reserves a worker's stake. A claim is a "lease".
/// 4. `closeRound` takes further records, holds the pay for their steps, and drops leases.
/// 5. `settle` decides held pay, also after the job's end.
/// 6. `refundJob` returns the rest of the budget. A job closes at its deadline, or after a day without any worker.
/// The rules of pay are in the linked library `Payroll`, and those of leases and stake in `Reservations`.
/// `Terms` are taken in memory, because reading them from calldata would exceed the limit on the size of the code.
/// The vault holds all money. Amounts are in the token's base units, and times are in seconds.
contract Market is IReservations {
    using BitMaps for BitMaps.BitMap;
    using EnumerableSet for EnumerableSet.Bytes32Set;
    using JobStates for JobState;
    using JobStates for Lease;
    using JobTerms for Terms;
    using RoundRecords for RoundRecord;
    using SafeCast for uint256;

    struct Slot {
        bool vacant;
        Lease newest; // All zero before the first claim.
    }

    /// @notice One account's pay and stake in one job, over all its leases.
    struct Position {
        bytes32 job;
        address worker;
        StepTotals steps;
        uint128 reserved; // The stake that the job reserves now. A slash takes half of it.
        uint40 reservedUntil; // When that stake is free if nothing else happens, or 0 if there is none.
        uint40 heldSince; // When its held pay began, or was last settled in part. It is 0 without held pay.
        uint32 passes; // The settlements that have released some of its pay.
        bool slashed;
    }

    uint40 private constant MAX_IDLE_PERIOD = 1 days;

    VerifierRegistry public immutable registry;
    StakeVault public immutable vault;
    address public immutable court;
    address public immutable coordinator;
    uint16 public immutable coordinatorFeeBps;
    uint32 public immutable acceptancePeriod;
    uint32 public immutable minHoldPeriod;
    uint32 public immutable gracePeriod;
    uint32 public immutable slashablePeriod;
    uint96 public immutable minStake;
    uint96 public immutable minDeposit;

    Bounds public bounds;
    uint40 public jobCount;
    mapping(uint64 number => bytes32 job) public jobByNumber;

    MarketState private _state;
    EnumerableSet.Bytes32Set private _unrefundedJobs;

    event JobPosted(bytes32 indexed job, address indexed submitter, uint64 number, uint128 budget);
    event JobClosed(bytes32 indexed job, uint40 endsAt);
    /// @param parentBlock The block with the parent's event. It leads back through all records to the job's posting.
    event RoundClosed(bytes32 indexed job, bytes32 indexed digest, uint64 parentBlock, RoundRecord record);

    error NotCourt(address sender);
    error JobExists(bytes32 job);
    error UnknownJob(bytes32 job);
    error JobNotAccepted();
    error JobIsClosed(uint40 closedAt);
    error JobHasEnded(uint40 endedAt);
    error JobHasNotEnded(uint40 endsAt);
    error AlreadyRefunded();
    error WrongParent(bytes32 newestRecord);
    error RecordTooLarge();

    /// @dev The court checks the config and creates the market.
    constructor(Config memory config) {
        vault = new StakeVault(config.token, msg.sender, config.slashablePeriod);
        registry = new VerifierRegistry(config.owner);
        court = msg.sender;
        coordinator = config.coordinator;
        coordinatorFeeBps = config.coordinatorFeeBps;
        acceptancePeriod = config.acceptancePeriod;
        minHoldPeriod = config.minHoldPeriod;
        gracePeriod = config.gracePeriod;
        slashablePeriod = config.slashablePeriod;
        minStake = config.minStake;
        minDeposit = config.minDeposit;
        bounds = config.bounds;
        vault.openAccount(config.coordinator);
    }

    /// @notice Posts a job and collects its budget. The vault needs an allowance for `budgetOf(terms)`.
    /// @param salt Tells apart a submitter's jobs with equal terms.
    function postJob(Terms memory terms, bytes32 salt) external returns (bytes32 jobId) {
        terms.validate(bounds, minStake, minDeposit);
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

    /// @notice The submitter closes its job before the deadline. Records are still taken for the grace period.
    /// @dev A job that nobody has claimed is refunded at once. The deadline closes a job without a transaction.
    function closeJob(bytes32 jobId) external {
        Job storage job = _requireOpenJob(jobId).job;
        vault.requireActsFor(job.submitter, msg.sender);
        job.closesAt = _now();
        job.endsAt = job.claimed ? _now() + gracePeriod : _now();
        emit JobClosed(jobId, job.endsAt);
        if (!job.claimed) refundJob(jobId);
    }

    /// @notice Credits the submitter with what was not spent, and is not needed for held or frozen pay.
    /// @dev Anybody may call it, again while such pay is left. The job must have ended, or be closed without a claim.
    function refundJob(bytes32 jobId) public {
        JobState storage state = _requireJob(jobId);
        Job storage job = state.job;
        if (job.refunded) revert AlreadyRefunded();
        if (!job.claimed) job.endsAt = job.closesAt;
        if (_now() < _jobEndsAt(state)) revert JobHasNotEnded(job.endsAt);
        Payroll.refund(state, _deployment());
        if (job.refunded) _unrefundedJobs.remove(jobId);
    }

    /// @notice Claims a vacant slot, and reserves the worker's stake unless the job still does.
    /// @dev The sender is the worker or its hot key, and becomes the key that signs for this lease.
    /// @param worker The account whose stake is reserved, and which is paid.
    function claimSlot(bytes32 jobId, uint16 slot, address worker) external returns (LeaseId memory id) {
        JobState storage state = _requireOpenJob(jobId);
        if (state.job.rounds == 0) revert JobNotAccepted();
        state.job.claimed = true;
        id.slot = slot;
        id.lease = Reservations.claim(_state, state, _deployment(), slot, worker);
        _scheduleClose(state);
    }

    /// @notice The worker gives up its slot. Later records can still have its steps, or drop it.
    /// @dev While the job is open, this reverts in the first `minHoldPeriod` after the claim.
    function leaveSlot(bytes32 jobId, LeaseId calldata id) external {
        JobState storage state = _state.jobs[jobId];
        Reservations.leaveSlot(state, _deployment(), _requireLease(state, id), minHoldPeriod);
        _scheduleClose(state);
    }

    /// @notice Appends a round record to its job, holds the pay for its work, and drops leases.
    /// @dev The sender is the job's verifier or its hot key.
    /// @return digest The hash of the record, which is the parent of the next record.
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

    /// @notice Releases, freezes or burns held pay, and pays the verifier for those steps. It has no deadline.
    /// @dev The sender is the job's verifier or its hot key. A settlement never returns pay, so the verifier's word
    /// gains a submitter nothing. It moves at most the steps that are still held, since a slash may have come first.
    function settle(bytes32 jobId, Settlement[] calldata settlements) external {
        Payroll.settle(_requireOwnJob(jobId), _deployment(), settlements);
    }

    /// @notice The registry's owner releases all held or all frozen pay of an account, or returns it to the budget.
    /// @dev It reverts until one slashable period after the job's end. The verifier earns nothing by it.
    function resolvePay(bytes32 jobId, address worker, bool frozen, bool release) external {
        Payroll.resolve(_requireJob(jobId), _deployment(), worker, frozen, release);
    }

    /// @notice Bans the account of a lease, takes half of what it has reserved in the job, and returns its held and
    /// frozen pay there. Only the court may call it, once for an account and a job.
    /// @return worker The account that was slashed.
    /// @return amount What was moved to the vault's escrow, for the court to distribute.
    function slashStake(
        bytes32 jobId,
        LeaseId calldata id,
        address key,
        address reporter
    ) external returns (address worker, uint128 amount) {
        if (msg.sender != court) revert NotCourt(msg.sender);
        JobState storage state = _state.jobs[jobId];
        Lease storage lease = _requireLease(state, id);
        worker = lease.worker;
        amount = Reservations.slash(state, _deployment(), lease, key, reporter);
        Payroll.returnPay(state, _deployment(), worker);
    }

    /// @notice Returns all that a program needs to follow a job, in one call.
    function getJob(bytes32 jobId) external view returns (Job memory job, Terms memory terms, Slot[] memory slots) {
        JobState storage state = _requireJob(jobId);
        job = _describeJob(state);
        terms = state.terms;
        slots = new Slot[](state.terms.slotCount());
        for (uint16 slot = 0; slot < slots.length; ++slot) {
            uint32 number = state.newestLease[slot];
            if (number != 0) slots[slot].newest = _describeLease(state, state.leases[slot][number], job.endsAt);
            slots[slot].vacant = _now() >= slots[slot].newest.endsAt;
        }
    }

    /// @notice Returns a job without its terms and slots, for other contracts. Its gas does not grow with the slots.
    function getProgress(bytes32 jobId) external view returns (Job memory) {
        return _describeJob(_requireJob(jobId));
    }

    /// @notice Returns one claim of a slot. Reverts if there is no such claim.
    function getLease(bytes32 jobId, LeaseId calldata id) external view returns (Lease memory) {
        JobState storage state = _state.jobs[jobId];
        return _describeLease(state, _requireLease(state, id), _jobEndsAt(state));
    }

    /// @notice Lists the jobs without their final refund, from position `start` to before `end`.
    /// @dev The order changes with each final refund, so read all pages at the same block.
    function listJobs(uint256 start, uint256 end) external view returns (bytes32[] memory) {
        return _unrefundedJobs.values(start, end);
    }

    /// @notice Lists the leases that a worker holds now, in all jobs.
    function listHeldLeases(address worker) external view returns (Lease[] memory held) {
        Claim[] storage claims = _state.claims[worker];
        Lease[] memory found = new Lease[](claims.length);
        uint256 count = 0;
        for (uint256 i = 0; i < claims.length; ++i) {
            Claim storage claim = claims[i];
            JobState storage state = _state.jobs[claim.job];
            Lease storage stored = state.requireLease(claim.id.slot, claim.id.lease);
            Lease memory lease = _describeLease(state, stored, _jobEndsAt(state));
            if (_now() < lease.endsAt) found[count++] = lease;
        }
        held = new Lease[](count);
        for (uint256 i = 0; i < count; ++i) {
            held[i] = found[i];
        }
    }

    /// @notice Lists an account's positions in the jobs that reserve its stake now.
    function listPositions(address worker) external view returns (Position[] memory positions) {
        bytes32[] storage jobs = _state.reservingJobs[worker];
        Position[] memory found = new Position[](jobs.length);
        uint256 count = 0;
        for (uint256 i = 0; i < jobs.length; ++i) {
            Position memory position = getPosition(jobs[i], worker);
            if (position.reserved != 0) found[count++] = position;
        }
        positions = new Position[](count);
        for (uint256 i = 0; i < count; ++i) {
            positions[i] = found[i];
        }
    }

    /// @notice Lists the positions of all accounts that have claimed a slot of a job, from `start` to before `end`.
    function listJobPositions(
        bytes32 jobId,
        uint256 start,
        uint256 end
    ) external view returns (Position[] memory positions) {
        address[] storage workers = _requireJob(jobId).workers;
        positions = new Position[](Math.saturatingSub(Math.min(end, workers.length), start));
        for (uint256 i = 0; i < positions.length; ++i) {
            positions[i] = getPosition(jobId, workers[start + i]);
        }
    }

    /// @notice Tells whether the settlement with this number has applied to a job.
    function hasSettlement(bytes32 jobId, uint32 number) external view returns (bool) {
        return _state.jobs[jobId].settlements.get(number);
    }

    /// @inheritdoc IReservations
    function reservedStake(address worker) external view returns (uint128) {
        return Reservations.reservedStake(_state, _deployment(), worker);
    }

    /// @notice Returns an account's pay and stake in a job. They are zero if it has never claimed a slot there.
    function getPosition(bytes32 jobId, address worker) public view returns (Position memory position) {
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

    /// @notice Returns the id that a job gets. It differs between chains and between deployments.
    function jobIdOf(Terms memory terms, address submitter, bytes32 salt) public view returns (bytes32) {
        return keccak256(abi.encode(block.chainid, address(this), terms, submitter, salt));
    }

    /// @notice Returns the cost of all steps, with all fees.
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

    function _describeJob(JobState storage state) private view returns (Job memory job) {
        job = state.job;
        uint40 endsAt = _jobEndsAt(state);
        job.lacksVerifier = endsAt < job.endsAt;
        job.closesAt = JobStates.earlier(job.closesAt, endsAt);
        job.endsAt = endsAt;
    }

    function _describeLease(
        JobState storage state,
        Lease storage lease,
        uint40 jobEndsAt
    ) private view returns (Lease memory copy) {
        copy = lease;
        copy.endsAt = lease.leaseEndsAt(vault, jobEndsAt);
        copy.slashableUntil = Reservations.slashableUntil(state.positions[copy.worker], copy.endsAt, slashablePeriod);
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
}
