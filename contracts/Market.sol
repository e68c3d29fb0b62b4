// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {EIP712} from "@openzeppelin/contracts/utils/cryptography/EIP712.sol";
import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {SafeCast} from "@openzeppelin/contracts/utils/math/SafeCast.sol";
import {EnumerableSet} from "@openzeppelin/contracts/utils/structs/EnumerableSet.sol";
import {IReservations} from "./interfaces/IReservations.sol";
import {Config} from "./libraries/Config.sol";
import {Bounds, JobTerms, Terms} from "./libraries/JobTerms.sol";
import {LeaseId, RoundRecord, RoundRecords, Work} from "./libraries/RoundRecords.sol";
import {StakeVault} from "./StakeVault.sol";
import {VerifierRegistry} from "./VerifierRegistry.sol";

/// @title Market
/// @notice Keeps fine-tuning jobs, the workers that claim their slots, and the round records that pay them.
/// @dev The life of a job:
/// 1. `postJob` escrows the budget. The job has one slot for each pipeline stage of each replica.
/// 2. The verifiers accept the job with their first round record, which pays the start and storage fees.
/// 3. `claimSlot` reserves a worker's stake, at a price that rises while the slot is vacant. A claim is a "lease".
/// 4. `closeRound` takes further records, credits the pay, and drops leases.
/// 5. `refundJob` returns the rest of the budget. A job closes at its deadline, or after a day without any worker.
/// Deadlines, bans and removals of verifiers end jobs and leases without a transaction of the market. So the
/// stored end times are only upper bounds, and all rules and views use `_jobEndsAt` and `_leaseEndsAt`.
/// `Terms` are taken in memory, because reading them from calldata would exceed the limit on the size of the code.
/// The vault holds all money. Amounts are in the token's base units, and times are in seconds.
contract Market is EIP712, IReservations {
    using EnumerableSet for EnumerableSet.Bytes32Set;
    using JobTerms for Terms;
    using RoundRecords for RoundRecord;
    using SafeCast for uint256;

    struct Job {
        address submitter;
        uint40 closesAt; // Slots can be claimed before this time. See `_scheduleClose`.
        uint40 endsAt; // Records are taken before this time.
        bool claimed; // Whether any slot was ever claimed.
        bool refunded;
        uint128 budget;
        uint40 number; // The short number that user interfaces show. It counts from 1.
        uint40 postedAt;
        uint40 acceptedAt; // Or 0.
        bool lacksVerifiers; // Whether a removal of a verifier has ended the job. Only `getJob` sets it.
        uint128 paid; // What workers and verifiers have earned. The coordinator's fees come on top.
        uint32 recordedSteps; // The paid steps of the stage that has the most.
        uint32 rounds;
        uint16 openLeases; // The leases that have neither left nor been dropped.
        uint48 newestRecordBlock; // The block with the newest `RoundClosed` event, or with `JobPosted` at first.
        bytes32 newestRecord; // Its digest, or the job's id at first.
        uint32[] stepsLeft; // The steps that can still be paid, for each stage.
    }

    /// @notice One claim of a slot. The stage of a slot is its number modulo the job's stages.
    struct Lease {
        address worker;
        uint96 price; // For one step.
        address key; // The sender of the claim. It signs the updates, whatever hot key the account names later.
        uint40 endsAt; // The lease is over from this time on.
        uint32 vacantSeconds; // How long the slot had been vacant in all before this claim.
        bool dropped;
        bool burnt; // Whether the drop has burnt the deposit.
        bool slashed;
        uint128 earned;
        uint40 claimedAt;
        uint64 slashedBlock; // The block with the court's `StakeSlashed` event, so that clients need not search.
        bytes32 job;
        LeaseId id;
    }

    struct Slot {
        bool vacant;
        uint96 price; // What a claim would fix now, or what the present worker gets.
        Lease newest; // All zero before the first claim.
    }

    /// @notice The most slots that one account can hold at a time. It bounds the gas of a claim and of an unbonding.
    uint256 public constant MAX_HELD_SLOTS = 64;
    uint40 private constant MAX_IDLE_PERIOD = 1 days;
    uint256 private constant BPS = 10_000;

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

    mapping(bytes32 job => Job) private _jobs;
    mapping(bytes32 job => Terms) private _terms;
    mapping(bytes32 job => mapping(uint16 slot => uint32)) private _newestLease;
    mapping(bytes32 leaseKey => Lease) private _leases;
    EnumerableSet.Bytes32Set private _unrefundedJobs;
    /// @dev The leases that a worker held after its latest claim. Some may have ended since.
    mapping(address worker => bytes32[] leaseKeys) private _claims;

    event JobPosted(bytes32 indexed job, address indexed submitter, uint64 number, uint128 budget);
    event JobClosed(bytes32 indexed job, uint40 endsAt);
    event JobRefunded(bytes32 indexed job, uint128 refund);
    event SlotClaimed(bytes32 indexed job, address indexed worker, LeaseId id, address key, uint96 price);
    event SlotLeft(bytes32 indexed job, address indexed worker, LeaseId id);
    event WorkerDropped(bytes32 indexed job, address indexed worker, LeaseId id, uint128 burnt);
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
    error UnknownSlot(uint16 slot);
    error SlotTaken(uint16 slot);
    error WorkerNotAllowed(address worker);
    error WorkerIsBanned(address worker);
    error TooManySlots(uint256 most);
    error UnknownLease(uint16 slot, uint32 lease);
    error LeaseHasEnded(uint40 endedAt);
    error TooEarlyToLeave(uint256 until);
    error WrongParent(bytes32 newestRecord);
    error RecordTooLarge();
    error TooManySteps(uint16 stage, uint32 stepsLeft);
    error AlreadySlashed();
    error NoLongerSlashable(uint256 since);
    error WrongKey(address key);
    error NotVerifierOfJob(address reporter);

    /// @dev The court checks the config and creates the market.
    constructor(Config memory config) EIP712("Sentinel Market", "1") {
        vault = new StakeVault(config.token, msg.sender, config.slashablePeriod);
        registry = new VerifierRegistry(config.owner, vault);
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
        registry.requireGroup(terms.verifiers);
        jobId = jobIdOf(terms, msg.sender, salt);
        Job storage job = _jobs[jobId];
        if (job.submitter != address(0)) revert JobExists(jobId);

        _terms[jobId] = terms;
        job.submitter = msg.sender;
        job.closesAt = _earlier(_now() + acceptancePeriod, terms.deadline);
        job.endsAt = job.closesAt;
        job.budget = budgetOf(terms);
        job.number = ++jobCount;
        job.postedAt = _now();
        job.newestRecord = jobId;
        job.newestRecordBlock = uint48(block.number);
        for (uint256 stage = 0; stage < terms.stages; ++stage) {
            job.stepsLeft.push(terms.steps);
        }
        jobByNumber[job.number] = jobId;
        _unrefundedJobs.add(jobId);
        emit JobPosted(jobId, msg.sender, job.number, job.budget);

        for (uint256 i = 0; i < terms.verifiers.length; ++i) {
            vault.openAccount(terms.verifiers[i]);
        }
        vault.fund(msg.sender, job.budget);
    }

    /// @notice The submitter closes its job before the deadline. Records are still taken for the grace period.
    /// @dev A job that nobody has claimed is refunded at once. The deadline closes a job without a transaction.
    function closeJob(bytes32 jobId) external {
        Job storage job = _requireOpenJob(jobId);
        vault.requireActsFor(job.submitter, msg.sender);
        job.closesAt = _now();
        job.endsAt = job.claimed ? _now() + gracePeriod : _now();
        emit JobClosed(jobId, job.endsAt);
        if (!job.claimed) refundJob(jobId);
    }

    /// @notice Credits the submitter with what was not spent. Anybody may call it.
    /// @dev The job must have ended, or be closed without any claim.
    function refundJob(bytes32 jobId) public {
        Job storage job = _requireJob(jobId);
        if (job.refunded) revert AlreadyRefunded();
        if (!job.claimed) job.endsAt = job.closesAt;
        if (_now() < _jobEndsAt(jobId)) revert JobHasNotEnded(job.endsAt);
        job.refunded = true;
        _unrefundedJobs.remove(jobId);
        uint128 refund = job.budget - job.paid - _coordinatorFee(job.paid);
        if (job.rounds != 0) refund -= _terms[jobId].storageFee;
        emit JobRefunded(jobId, refund);
        vault.credit(jobId, job.submitter, refund);
    }

    /// @notice Claims a vacant slot at its present price and reserves the worker's stake.
    /// @dev The sender is the worker or its hot key, and becomes the key that signs for this lease.
    /// @param worker The account whose stake is reserved, and which is paid.
    function claimSlot(bytes32 jobId, uint16 slot, address worker) external returns (LeaseId memory id) {
        Job storage job = _requireOpenJob(jobId);
        Terms storage terms = _terms[jobId];
        if (job.rounds == 0) revert JobNotAccepted();
        if (slot >= terms.slotCount()) revert UnknownSlot(slot);
        if (!terms.allowsWorker(worker)) revert WorkerNotAllowed(worker);
        if (vault.bannedAt(worker) != 0) revert WorkerIsBanned(worker);
        (bool vacant, uint32 vacantSeconds) = _getAuctionState(job, _describeNewest(jobId, slot, job.endsAt));
        if (!vacant) revert SlotTaken(slot);
        vault.requireReservable(worker, msg.sender, _pruneClaims(worker), terms.stake);
        if (_claims[worker].length == MAX_HELD_SLOTS) revert TooManySlots(MAX_HELD_SLOTS);

        job.claimed = true;
        ++job.openLeases;
        _scheduleClose(jobId);
        id = LeaseId(slot, ++_newestLease[jobId][slot]);
        Lease storage lease = _leases[_leaseKey(jobId, id)];
        lease.worker = worker;
        lease.price = terms.auctionPrice(vacantSeconds);
        lease.key = msg.sender;
        lease.endsAt = type(uint40).max;
        lease.vacantSeconds = vacantSeconds;
        lease.claimedAt = _now();
        lease.job = jobId;
        lease.id = id;
        _claims[worker].push(_leaseKey(jobId, id));
        emit SlotClaimed(jobId, worker, id, msg.sender, lease.price);
    }

    /// @notice The worker gives up its slot. Later records can still pay its steps, or drop it.
    /// @dev While the job is open, this reverts in the first `minHoldPeriod` after the claim.
    function leaveSlot(bytes32 jobId, LeaseId calldata id) external {
        Lease storage lease = _requireLease(jobId, id);
        vault.requireActsFor(lease.worker, msg.sender);
        uint40 endsAt = _leaseEndsAt(lease);
        if (_now() >= endsAt) revert LeaseHasEnded(endsAt);
        uint40 heldUntil = _earlier(lease.claimedAt + minHoldPeriod, _jobs[jobId].closesAt);
        if (_now() < heldUntil) revert TooEarlyToLeave(heldUntil);
        _endLease(lease);
        emit SlotLeft(jobId, lease.worker, id);
    }

    /// @notice Appends a round record to its job, and pays workers, verifiers and the coordinator. Anybody may call it.
    /// @param signatures One entry for each verifier, in the order of the terms. It is empty if one has not signed.
    function closeRound(RoundRecord calldata record, bytes[] calldata signatures) external returns (bytes32 digest) {
        Job storage job = _requireJob(record.job);
        uint40 endsAt = _jobEndsAt(record.job);
        if (_now() >= endsAt) revert JobHasEnded(endsAt);
        if (record.parent != job.newestRecord) revert WrongParent(job.newestRecord);
        Terms storage terms = _terms[record.job];
        if (!record.fits(terms.slotCount())) revert RecordTooLarge();
        digest = recordDigest(record);
        registry.requireSigned(terms.verifiers, terms.threshold, digest, signatures);

        emit RoundClosed(record.job, digest, job.newestRecordBlock, record);
        job.newestRecord = digest;
        job.newestRecordBlock = uint48(block.number);
        if (++job.rounds == 1) {
            job.acceptedAt = _now();
            _scheduleClose(record.job);
        }
        if (record.last) {
            job.closesAt = _earlier(job.closesAt, _now());
            job.endsAt = _now();
        }
        _payRound(record.job, record.work);
        for (uint256 i = 0; i < record.dropped.length; ++i) {
            LeaseId calldata id = record.dropped[i];
            _drop(_requireLease(record.job, id), record.marksFaulty(id));
        }
    }

    /// @notice Takes half of a slot's stake from the worker of a lease, and bans it. Only the court may call it.
    /// @return worker The account that was slashed.
    /// @return amount What was moved to the vault's escrow, for the court to distribute.
    function slashStake(
        bytes32 jobId,
        LeaseId calldata id,
        address key,
        address reporter
    ) external returns (address worker, uint128 amount) {
        if (msg.sender != court) revert NotCourt(msg.sender);
        Lease storage lease = _requireLease(jobId, id);
        if (!_terms[jobId].hasVerifier(reporter)) revert NotVerifierOfJob(reporter);
        if (key != lease.key) revert WrongKey(lease.key);
        if (lease.slashed) revert AlreadySlashed();
        uint256 slashableUntil = uint256(_leaseEndsAt(lease)) + slashablePeriod;
        if (_now() >= slashableUntil) revert NoLongerSlashable(slashableUntil);
        lease.slashed = true;
        lease.slashedBlock = uint64(block.number);
        worker = lease.worker;
        vault.ban(worker);
        amount = vault.seize(worker, _terms[jobId].stake / 2);
    }

    /// @notice Returns all that a program needs to follow a job, in one call.
    function getJob(bytes32 jobId) external view returns (Job memory job, Terms memory terms, Slot[] memory slots) {
        job = _requireJob(jobId);
        uint40 endsAt = _jobEndsAt(jobId);
        job.lacksVerifiers = endsAt < job.endsAt;
        job.closesAt = _earlier(job.closesAt, endsAt);
        job.endsAt = endsAt;
        terms = _terms[jobId];
        slots = new Slot[](_terms[jobId].slotCount());
        for (uint16 slot = 0; slot < slots.length; ++slot) {
            Lease memory newest = _describeNewest(jobId, slot, endsAt);
            (bool vacant, uint32 vacantSeconds) = _getAuctionState(_jobs[jobId], newest);
            slots[slot] = Slot(vacant, _terms[jobId].auctionPrice(vacantSeconds), newest);
        }
    }

    /// @notice Returns one claim of a slot. Reverts if there is no such claim.
    function getLease(bytes32 jobId, LeaseId calldata id) external view returns (Lease memory) {
        return _describe(_requireLease(jobId, id), _jobEndsAt(jobId));
    }

    /// @notice Lists the jobs that are not refunded yet, from position `start` to before `end`.
    /// @dev The order changes with each refund, so read all pages at the same block.
    function listJobs(uint256 start, uint256 end) external view returns (bytes32[] memory) {
        return _unrefundedJobs.values(start, end);
    }

    /// @notice Lists the leases that a worker holds now, in all jobs.
    function listHeldLeases(address worker) external view returns (Lease[] memory held) {
        bytes32[] storage claims = _claims[worker];
        Lease[] memory found = new Lease[](claims.length);
        uint256 count = 0;
        for (uint256 i = 0; i < claims.length; ++i) {
            Lease storage lease = _leases[claims[i]];
            if (_isHeld(lease)) found[count++] = _describe(lease, _jobEndsAt(lease.job));
        }
        held = new Lease[](count);
        for (uint256 i = 0; i < count; ++i) {
            held[i] = found[i];
        }
    }

    /// @inheritdoc IReservations
    function reservedStake(address worker) external view returns (uint128 reserved) {
        bytes32[] storage claims = _claims[worker];
        for (uint256 i = 0; i < claims.length; ++i) {
            Lease storage lease = _leases[claims[i]];
            if (_isHeld(lease)) reserved += _terms[lease.job].stake;
        }
    }

    /// @notice Returns the id that a job gets. It differs between chains and between deployments.
    function jobIdOf(Terms memory terms, address submitter, bytes32 salt) public view returns (bytes32) {
        return keccak256(abi.encode(_domainSeparatorV4(), terms, submitter, salt));
    }

    /// @notice Returns the cost of all steps at the highest price, with all fees.
    function budgetOf(Terms memory terms) public view returns (uint128) {
        uint128 pay = terms.highestPay().toUint128();
        return pay + _coordinatorFee(pay) + terms.storageFee;
    }

    /// @notice Returns the EIP-712 digest that the verifiers sign. It is also the parent of the next record.
    function recordDigest(RoundRecord calldata record) public view returns (bytes32) {
        return _hashTypedDataV4(record.hashStruct());
    }

    /// @dev The fee is rounded on the job's whole pay, so it does not depend on how the steps are split into rounds.
    function _payRound(bytes32 jobId, Work[] calldata work) private {
        Job storage job = _jobs[jobId];
        uint32 stepsBefore = job.recordedSteps;
        uint128 paidBefore = job.paid;
        uint128 paid = paidBefore;
        for (uint256 i = 0; i < work.length; ++i) {
            paid += _payWorker(jobId, work[i]);
        }
        Terms storage terms = _terms[jobId];
        (uint128 startFee, uint128 storageFee) = job.rounds == 1 ? (terms.startFee, terms.storageFee) : (0, 0);
        paid += _payVerifiers(jobId, startFee + uint128(terms.verifierPrice) * (job.recordedSteps - stepsBefore));
        job.paid = paid;
        vault.credit(jobId, coordinator, storageFee + _coordinatorFee(paid) - _coordinatorFee(paidBefore));
    }

    function _payWorker(bytes32 jobId, Work calldata work) private returns (uint128 pay) {
        Job storage job = _jobs[jobId];
        Lease storage lease = _requireLease(jobId, LeaseId(work.slot, work.lease));
        uint16 stage = work.slot % _terms[jobId].stages;
        uint32 stepsLeft = job.stepsLeft[stage];
        if (work.steps > stepsLeft) revert TooManySteps(stage, stepsLeft);
        stepsLeft -= work.steps;
        job.stepsLeft[stage] = stepsLeft;
        job.recordedSteps = uint32(Math.max(job.recordedSteps, _terms[jobId].steps - stepsLeft));
        pay = uint128(lease.price) * work.steps;
        lease.earned += pay;
        vault.credit(jobId, lease.worker, pay);
    }

    /// @dev All admitted verifiers get the same, so the sender of a record gains nothing by leaving out a signature.
    function _payVerifiers(bytes32 jobId, uint128 pay) private returns (uint128 total) {
        address[] memory verifiers = _terms[jobId].verifiers;
        for (uint256 i = 0; i < verifiers.length; ++i) {
            if (!registry.isAdmitted(verifiers[i])) continue;
            total += pay;
            vault.credit(jobId, verifiers[i], pay);
        }
    }

    /// @dev A paid lease that is not faulty keeps its deposit, because an outage at the coordinator looks like silence.
    /// The dropping record's own pay counts. A lease that has left can be dropped too, so leaving saves no deposit.
    function _drop(Lease storage lease, bool isFaulty) private {
        if (lease.dropped) return;
        lease.dropped = true;
        _endLease(lease);
        uint128 burnt = 0;
        if (isFaulty || lease.earned == 0) {
            lease.burnt = true;
            burnt = vault.seize(lease.worker, _terms[lease.job].deposit);
            vault.burn(burnt);
        }
        emit WorkerDropped(lease.job, lease.worker, lease.id, burnt);
    }

    function _endLease(Lease storage lease) private {
        if (lease.endsAt != type(uint40).max) return;
        lease.endsAt = _now();
        Job storage job = _jobs[lease.job];
        --job.openLeases;
        if (_now() < job.closesAt) _scheduleClose(lease.job);
    }

    /// @dev An open job closes at its deadline, or a day from now if it has no worker and gets none.
    function _scheduleClose(bytes32 jobId) private {
        Job storage job = _jobs[jobId];
        uint40 closesAt = _terms[jobId].deadline;
        if (job.openLeases == 0) closesAt = _earlier(closesAt, _now() + MAX_IDLE_PERIOD);
        job.closesAt = closesAt;
        job.endsAt = closesAt + gracePeriod;
    }

    /// @dev Forgets the worker's leases that have ended, and returns what the others reserve.
    function _pruneClaims(address worker) private returns (uint128 reserved) {
        bytes32[] storage claims = _claims[worker];
        for (uint256 i = claims.length; i > 0; --i) {
            Lease storage lease = _leases[claims[i - 1]];
            if (_isHeld(lease)) {
                reserved += _terms[lease.job].stake;
            } else {
                claims[i - 1] = claims[claims.length - 1];
                claims.pop();
            }
        }
    }

    /// @dev A job ends early when fewer than its threshold of verifiers are still admitted.
    function _jobEndsAt(bytes32 jobId) private view returns (uint40) {
        Terms storage terms = _terms[jobId];
        return _earlier(_jobs[jobId].endsAt, registry.quorumEndsAt(terms.verifiers, terms.threshold));
    }

    function _leaseEndsAt(Lease storage lease) private view returns (uint40) {
        return _leaseEndsAt(lease, _jobEndsAt(lease.job));
    }

    /// @dev A lease ends when its worker leaves, is dropped or is banned, or when the job ends.
    function _leaseEndsAt(Lease storage lease, uint40 jobEndsAt) private view returns (uint40) {
        uint40 endsAt = _earlier(lease.endsAt, jobEndsAt);
        uint40 bannedAt = vault.bannedAt(lease.worker);
        return bannedAt == 0 ? endsAt : _earlier(endsAt, bannedAt);
    }

    function _isHeld(Lease storage lease) private view returns (bool) {
        return _now() < _leaseEndsAt(lease);
    }

    /// @dev The auction starts at the acceptance, and pauses during a claim. So a claim does not change the price.
    /// @return vacant Whether nobody holds the slot.
    /// @return vacantSeconds How long the slot has been vacant in all. The price follows from this.
    function _getAuctionState(
        Job storage job,
        Lease memory newest
    ) private view returns (bool vacant, uint32 vacantSeconds) {
        if (job.rounds == 0) return (true, 0);
        uint40 vacantSince = newest.worker == address(0) ? job.acceptedAt : newest.endsAt;
        if (_now() < vacantSince) return (false, newest.vacantSeconds);
        return (true, newest.vacantSeconds + uint32(_now() - vacantSince));
    }

    function _describe(Lease storage lease, uint40 jobEndsAt) private view returns (Lease memory copy) {
        copy = lease;
        copy.endsAt = _leaseEndsAt(lease, jobEndsAt);
    }

    /// @dev Before the first claim, this is all zero.
    function _describeNewest(bytes32 jobId, uint16 slot, uint40 jobEndsAt) private view returns (Lease memory) {
        LeaseId memory id = LeaseId(slot, _newestLease[jobId][slot]);
        return _describe(_leases[_leaseKey(jobId, id)], jobEndsAt);
    }

    function _requireJob(bytes32 jobId) private view returns (Job storage job) {
        job = _jobs[jobId];
        if (job.submitter == address(0)) revert UnknownJob(jobId);
    }

    function _requireOpenJob(bytes32 jobId) private view returns (Job storage job) {
        job = _requireJob(jobId);
        uint40 closesAt = _earlier(job.closesAt, _jobEndsAt(jobId));
        if (_now() >= closesAt) revert JobIsClosed(closesAt);
    }

    function _requireLease(
        bytes32 jobId,
        LeaseId memory id
    ) private view returns (Lease storage lease) {
        lease = _leases[_leaseKey(jobId, id)];
        if (lease.worker == address(0)) revert UnknownLease(id.slot, id.lease);
    }

    function _coordinatorFee(uint128 pay) private view returns (uint128) {
        return uint128((uint256(pay) * coordinatorFeeBps) / BPS);
    }

    function _now() private view returns (uint40) {
        return uint40(block.timestamp);
    }

    function _leaseKey(bytes32 jobId, LeaseId memory id) private pure returns (bytes32) {
        return keccak256(abi.encode(jobId, id.slot, id.lease));
    }

    function _earlier(uint40 a, uint40 b) private pure returns (uint40) {
        return a < b ? a : b;
    }
}
