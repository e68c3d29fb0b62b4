// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IStakeVault} from "./IStakeVault.sol";
import {IVerifierRegistry} from "./IVerifierRegistry.sol";
import {
    Bounds,
    Claim,
    Job,
    Lease,
    LeaseId,
    Outcome,
    PayState,
    Position,
    RoundRecord,
    Settlement,
    Terms
} from "./Types.sol";

/// @title IMarket
/// @notice Keeps training jobs, the workers that claim their slots, and the round records that pay them.
/// @dev The life of a job:
/// 1. `postJob` escrows the budget. The job has one slot for each pipeline stage of each replica.
/// 2. The job's verifier accepts the job with its first round record, which pays the start fee.
/// 3. `claimSlot` reserves a worker's stake. A claim is a "lease".
/// 4. `closeRound` takes further records, holds the pay for their steps, and drops leases.
/// 5. `settle` decides held pay, also after the job's end.
/// 6. `refundJob` returns the rest of the budget. A job closes at its deadline, or after a day without any worker.
/// `IMarketLens` has the lists and the views that combine several of these.
/// The vault holds all money. Amounts are in the token's base units, and times are in seconds.
interface IMarket {
    event JobPosted(bytes32 indexed job, address indexed submitter, uint64 number, uint128 budget);
    event JobClosed(bytes32 indexed job, uint40 endsAt);
    /// @param parentBlock The block with the parent's event. It leads back through all records to the job's posting.
    event RoundClosed(bytes32 indexed job, bytes32 indexed digest, uint64 parentBlock, RoundRecord record);

    event SlotClaimed(bytes32 indexed job, address indexed worker, LeaseId id, address key);
    event SlotLeft(bytes32 indexed job, address indexed worker, LeaseId id);
    event WorkerDropped(bytes32 indexed job, address indexed worker, LeaseId id, uint128 burnt);

    event PayMoved(
        bytes32 indexed job,
        address indexed worker,
        PayState source,
        PayState target,
        uint48 steps,
        uint128 amount
    );
    /// @param amount The pay that the settlement has moved.
    event PaySettled(bytes32 indexed job, address indexed worker, uint32 number, Outcome outcome, uint128 amount);
    event PayResolved(bytes32 indexed job, address indexed worker, bool released, uint128 amount);
    /// @param refund What this refund adds to the earlier ones.
    event JobRefunded(bytes32 indexed job, uint128 refund, bool isFinal);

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
    error TermOutOfBounds(string term, uint256 value, uint256 lowest, uint256 highest);
    error UnknownLease(uint16 slot, uint32 lease);

    error UnknownSlot(uint16 slot);
    error SlotTaken(uint16 slot);
    error WorkerNotAllowed(address worker);
    error WorkerIsBanned(address worker);
    error TooManySlots(uint256 most);
    error TooManyJobs(uint256 most);
    error LeaseHasEnded(uint40 endedAt);
    error TooEarlyToLeave(uint256 until);
    error WrongKey(address key);
    error NotVerifierOfJob(address reporter);
    error AlreadySlashed();
    error NoLongerSlashable(uint256 since);

    error TooManySteps(uint16 stage, uint32 stepsLeft);
    error AlreadySettled(uint32 number);
    error NotOwner(address owner);
    error TooEarlyToResolve(uint256 until);
    error NothingToResolve();

    /// @notice Posts a job and collects its budget. The vault needs an allowance for `budgetOf(terms)`.
    /// @param salt Tells apart a submitter's jobs with equal terms.
    function postJob(Terms memory terms, bytes32 salt) external returns (bytes32 jobId);

    /// @notice The submitter closes its job before the deadline. Records are still taken for the grace period.
    /// @dev A job that nobody has claimed is refunded at once. The deadline closes a job without a transaction.
    function closeJob(bytes32 jobId) external;

    /// @notice Credits the submitter with what was not spent, and is not needed for held or frozen pay.
    /// @dev Anybody may call it, again while such pay is left. The job must have ended, or be closed without a claim.
    function refundJob(bytes32 jobId) external;

    /// @notice Claims a vacant slot, and reserves the worker's stake unless the job still does.
    /// @dev The sender is the worker or its hot key, and becomes the key that signs for this lease.
    /// @param worker The account whose stake is reserved, and which is paid.
    function claimSlot(bytes32 jobId, uint16 slot, address worker) external returns (LeaseId memory id);

    /// @notice The worker gives up its slot. Later records can still have its steps, or drop it.
    /// @dev While the job is open, this reverts in the first `minHoldPeriod` after the claim.
    function leaveSlot(bytes32 jobId, LeaseId calldata id) external;

    /// @notice Appends a round record to its job, holds the pay for its work, and drops leases.
    /// @dev The sender is the job's verifier or its hot key.
    /// @return digest The hash of the record, which is the parent of the next record.
    function closeRound(RoundRecord calldata record) external returns (bytes32 digest);

    /// @notice Releases, freezes or burns held pay, and pays the verifier for those steps. It has no deadline.
    /// @dev The sender is the job's verifier or its hot key. A settlement never returns pay, so the verifier's word
    /// gains a submitter nothing. It moves at most the steps that are still held, since a slash may have come first.
    function settle(bytes32 jobId, Settlement[] calldata settlements) external;

    /// @notice The registry's owner releases all held or all frozen pay of an account, or returns it to the budget.
    /// @dev It reverts until one slashable period after the job's end. The verifier earns nothing by it.
    function resolvePay(bytes32 jobId, address worker, bool frozen, bool release) external;

    /// @notice Bans the account of a lease, takes half of what it has reserved in the job, and returns its held and
    /// frozen pay there. Only the court may call it, once for an account and a job.
    /// @return worker The account that was slashed.
    /// @return amount What was moved to the vault's escrow, for the court to distribute.
    function slashStake(
        bytes32 jobId,
        LeaseId calldata id,
        address key,
        address reporter
    ) external returns (address worker, uint128 amount);

    /// @notice Returns the progress of a job. Its gas does not grow with the slots.
    function getJob(bytes32 jobId) external view returns (Job memory job);

    /// @notice Returns the terms of a job.
    function getTerms(bytes32 jobId) external view returns (Terms memory);

    /// @notice Returns the number of a slot's newest lease, or 0 before its first claim.
    function newestLease(bytes32 jobId, uint16 slot) external view returns (uint32);

    /// @notice Returns one claim of a slot. Reverts if there is no such claim.
    function getLease(bytes32 jobId, LeaseId calldata id) external view returns (Lease memory lease);

    /// @notice Lists the jobs without their final refund, from position `start` to before `end`.
    /// @dev The order changes with each final refund, so read all pages at the same block.
    function listJobs(uint256 start, uint256 end) external view returns (bytes32[] memory);

    /// @notice Lists the accounts that have claimed a slot of a job, from position `start` to before `end`.
    function listWorkers(bytes32 jobId, uint256 start, uint256 end) external view returns (address[] memory page);

    /// @notice Lists the leases that a worker holds, and those that have ended since its last claim.
    function listClaims(address worker) external view returns (Claim[] memory);

    /// @notice Lists the jobs that reserve a worker's stake, and those that have freed it since its last claim.
    function listReservingJobs(address worker) external view returns (bytes32[] memory);

    /// @notice Returns the upper bounds of all terms.
    function bounds() external view returns (Bounds memory);

    /// @notice Tells whether the settlement with this number has applied to a job.
    function hasSettlement(bytes32 jobId, uint32 number) external view returns (bool);

    /// @notice Returns the stake of a worker that all jobs together reserve now.
    function reservedStake(address worker) external view returns (uint128);

    /// @notice Returns an account's pay and stake in a job. They are zero if it has never claimed a slot there.
    function getPosition(bytes32 jobId, address worker) external view returns (Position memory position);

    /// @notice Returns the id that a job gets. It differs between chains and between deployments.
    function jobIdOf(Terms memory terms, address submitter, bytes32 salt) external view returns (bytes32);

    /// @notice Returns the cost of all steps, with all fees.
    function budgetOf(Terms memory terms) external view returns (uint128);

    /// @notice Returns the number of the newest job.
    function jobCount() external view returns (uint40);

    /// @notice Returns the id of the job with this short number, or 0.
    function jobByNumber(uint64 number) external view returns (bytes32 job);

    /// @notice Returns for how long a lease can be slashed after its end. It is the vault's unbonding period.
    function slashablePeriod() external view returns (uint32);

    /// @notice Returns the contract that holds the money.
    function vault() external view returns (IStakeVault);

    /// @notice Returns the contract that lists the verifiers.
    function registry() external view returns (IVerifierRegistry);

    // The members of `Config`.
    function coordinator() external view returns (address);
    function coordinatorFeeBps() external view returns (uint16);
    function acceptancePeriod() external view returns (uint32);
    function minHoldPeriod() external view returns (uint32);
    function gracePeriod() external view returns (uint32);
    function minStake() external view returns (uint96);
    function minDeposit() external view returns (uint96);
}
