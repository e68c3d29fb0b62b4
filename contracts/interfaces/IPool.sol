// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Terms} from "./Types.sol";

/// @title IPool
/// @notice Lets many backers pay for one run. It has no owner, and no person ever holds the pledges.
/// @dev The life of a pool:
/// 1. `IPoolFactory.open` creates the pool, and fixes the job's terms. The target is the job's budget.
/// 2. Backers `pledge` until the closing time. While the pool is not full, `refund` returns a whole pledge.
/// 3. The organizer calls `postJob` on the full pool, and again after a rejection, for a day after it was filled.
/// 4. The organizer can close the job at the market. Anybody can close a stalled job with `checkStall`.
/// 5. If the job leaves money for more steps, the organizer has some days for `postSuccessor`. Step 4 follows.
/// 6. Once no job runs and none can be posted, `refund` returns each backer's share of what is left.
///    While any job has held or frozen pay, that is an advance, and the backer can call `refund` again.
/// A pool holds its money, and is the submitter of its jobs. The organizer is the pool's hot key in the vault, and so
/// can close a job, and can move a refund from the vault to the pool.
/// Amounts are in the token's base units, and times are in seconds.
interface IPool {
    struct State {
        uint40 closesAt; // Pledges are taken before this time.
        uint48 openedBlock; // The block with the `PoolOpened` event, so that clients need not search.
        address organizer;
        uint40 notedAt; // When `checkStall` last noted the job's steps, or 0.
        uint32 notedSteps;
        uint128 target;
        uint128 minPledge;
        uint128 pledged; // Once this is the target, the pool is full, and stays full.
        uint128 settled; // The pledges of a full pool whose final shares were refunded.
        uint128 advanced; // What the backers of the other pledges have got so far.
        uint40 filledAt; // Or 0.
        bool hasRefunded; // Whether a backer has taken a share of the full pool. No job can be posted after that.
        bytes32[] jobs; // Oldest first. Only the last can lack its acceptance, and the next posting then replaces it.
    }

    struct Pledge {
        address backer;
        bool settled; // Whether the backer has got its final share of a full pool. It still counts as a backer.
        uint128 amount;
        uint128 refunded; // What the backer has got from a full pool so far.
    }

    event Pledged(address indexed backer, uint128 amount);
    event PoolPosted(bytes32 job);
    event StepsNoted(uint32 steps);
    event PledgeRefunded(address indexed backer, uint256 amount);

    error NotFactory(address sender);
    error PoolIsClosed(uint40 closedAt);
    error PoolIsFull();
    error PledgeTooSmall(uint128 least);
    error InexactTransfer(uint256 expected, uint256 received);
    error NotOrganizer(address organizer);
    error PoolIsNotFull(uint128 missing);
    error PoolIsSpent();
    error PostingIsOver(uint40 since);
    error NoteIsRecent(uint40 until);
    error NothingToRefund();
    error PledgesAwaitPosting(uint40 until);
    error PledgesAwaitSuccessor(uint40 until);
    error NothingToContinue();
    error TermsChanged();
    error WrongSuccessorSteps(uint32 steps, uint32 most);
    error NotApproved(address owner);

    /// @notice Sets up a new pool. Only the factory can call it, and does so once, with values that it has checked.
    function initialize(address organizer, Terms memory terms, uint40 closesAt, uint128 minPledge) external;

    /// @notice Pledges an amount, or what is missing if that is less. The pool needs an allowance for it.
    /// @dev A backer's pledges must add up to the smallest pledge, unless they fill the pool.
    function pledge(uint128 most) external returns (uint128 amount);

    /// @notice The organizer posts the job of a full pool. A rejected job costs nothing, and can be posted again.
    function postJob() external returns (bytes32 job);

    /// @notice The organizer continues a job that has ended, with the pool's remaining money.
    /// @dev Only the verifier can read the job file, and so the verifier checks that the job continues the same run.
    /// @param terms The successor's terms, whose deadline counts from the posting.
    /// @param signature The `Approval` of the registry's owner. Only another verifier or stake needs it.
    function postSuccessor(Terms memory terms, bytes memory signature) external returns (bytes32 job);

    /// @notice Returns the pool's remaining money, and the steps that it buys. Reverts while a job of the pool runs.
    /// @dev Clients only simulate this call. It is no view, because it first brings back what the jobs have left.
    function quoteSuccessor() external returns (uint256 balance, uint32 steps);

    /// @notice Closes the pool's newest job if it has stalled since the last note, and otherwise notes its steps.
    /// @dev Anybody may call it, once in three days. One function does both, so no new note can forestall a closing.
    function checkStall() external;

    /// @notice Returns the sender's pledge while the pool is not full, or its share of what a full pool has left.
    /// @dev A share is rounded down, and later shares get the difference. So nothing remains after the last backer.
    function refund() external returns (uint256 amount);

    /// @notice Returns the pool's state, the terms of its first job, and the number of its backers.
    function getPool() external view returns (State memory state, Terms memory terms, uint256 backers);

    /// @notice Returns a backer's pledge. It is all zero for an account that is no backer.
    function getPledge(address backer) external view returns (Pledge memory);

    /// @notice Lists the pledges, from position `start` to before `end`.
    function listPledges(uint256 start, uint256 end) external view returns (Pledge[] memory pledges);
}
