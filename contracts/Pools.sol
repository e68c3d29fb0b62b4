// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {SafeERC20} from "@openzeppelin/contracts/token/ERC20/utils/SafeERC20.sol";
import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {SafeCast} from "@openzeppelin/contracts/utils/math/SafeCast.sol";
import {ReentrancyGuardTransient} from "@openzeppelin/contracts/utils/ReentrancyGuardTransient.sol";
import {EnumerableSet} from "@openzeppelin/contracts/utils/structs/EnumerableSet.sol";
import {IMarketViews} from "./interfaces/IMarketViews.sol";
import {Bounds, JobTerms, Terms} from "./libraries/JobTerms.sol";
import {Market} from "./Market.sol";
import {PoolAccount} from "./PoolAccount.sol";

/// @title Pools
/// @notice Lets many backers pay for one job. It has no owner, and no person ever holds the pledges.
/// @dev The life of a pool:
/// 1. `open` fixes the job's terms, and creates the `PoolAccount` that holds the money. The target is the job's budget.
/// 2. Backers `pledge` until the closing time. While the pool is not full, `refund` returns a whole pledge.
/// 3. The organizer calls `postJob` on the full pool, and again after a rejection, until a day after the closing time.
/// 4. The organizer can close the job at the market. Anybody can close a stalled job with `checkStall`.
/// 5. After the job, or if none was posted in time, `refund` returns each backer's share of what is left.
///    While the job has held or frozen pay, that is an advance, and the backer can call `refund` again.
/// Amounts are in the token's base units, and times are in seconds.
contract Pools is ReentrancyGuardTransient {
    using EnumerableSet for EnumerableSet.AddressSet;
    using JobTerms for Terms;
    using SafeCast for uint256;
    using SafeERC20 for IERC20;

    struct Pool {
        PoolAccount account;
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
        bytes32 job; // The newest job that was posted, or 0.
    }

    struct Pledge {
        address backer;
        bool settled; // Whether the backer has got its final share of a full pool. It still counts as a backer.
        uint128 amount;
        uint128 refunded; // What the backer has got from a full pool so far.
    }

    uint40 private constant POSTING_PERIOD = 1 days;
    uint40 private constant STALL_PERIOD = 3 days;
    /// @dev A job is stalled if it gains less than one in this many of its steps during the stall period.
    uint256 private constant STALL_DIVISOR = 1000;
    /// @dev The smallest pledge is at least one in this many parts of the target, which bounds the list of backers.
    uint256 private constant MAX_PARTS = 10_000;
    uint256 private constant MAX_JOB_FILE_BYTES = 64 * 1024;
    uint256 private constant MAX_PROPOSAL_BYTES = 32 * 1024;

    Market public immutable market;
    IERC20 private immutable _token;

    uint64 public poolCount;
    /// @notice The number of the pool that has an account, or 0. Numbers count from 1.
    mapping(address account => uint64 number) public poolOfAccount;
    /// @notice The number of the newest pool that an organizer has opened for a job file, or 0.
    mapping(address organizer => mapping(bytes32 jobFile => uint64 number)) public poolOfJobFile;

    mapping(uint64 number => Pool) private _pools;
    mapping(uint64 number => Terms) private _terms;
    mapping(uint64 number => EnumerableSet.AddressSet) private _backers;
    mapping(uint64 number => mapping(address backer => Pledge)) private _pledges;

    /// @param jobFile Clients check it against the digest in the terms.
    /// @param proposal The organizer's title and description. Nobody has checked them.
    event PoolOpened(uint64 indexed number, address indexed organizer, bytes jobFile, bytes proposal);
    event Pledged(uint64 indexed number, address indexed backer, uint128 amount);
    event PoolPosted(uint64 indexed number, bytes32 job);
    event StepsNoted(uint64 indexed number, uint32 steps);
    event PledgeRefunded(uint64 indexed number, address indexed backer, uint256 amount);

    error UnknownPool(uint64 number);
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

    constructor(Market market_) {
        market = market_;
        _token = market_.vault().token();
    }

    /// @notice Opens a pool for a job that any worker may join. The sender is its organizer. Nothing can change later.
    /// @param terms The job's terms, whose deadline counts from the posting.
    function open(
        Terms memory terms,
        uint40 closesAt,
        uint128 minPledge,
        bytes calldata jobFile,
        bytes calldata proposal
    ) external nonReentrant returns (uint64 number) {
        number = ++poolCount;
        _terms[number] = terms;
        Pool storage pool = _pools[number];
        pool.closesAt = closesAt;
        pool.openedBlock = uint48(block.number);
        pool.organizer = msg.sender;
        pool.target = market.budgetOf(terms);
        pool.minPledge = minPledge;
        _validate(pool, _startTerms(number));
        JobTerms.requireWithin("jobFile", jobFile.length, 1, MAX_JOB_FILE_BYTES);
        JobTerms.requireWithin("proposal", proposal.length, 1, MAX_PROPOSAL_BYTES);

        pool.account = new PoolAccount(market, msg.sender);
        poolOfAccount[address(pool.account)] = number;
        poolOfJobFile[msg.sender][terms.jobFile] = number;
        emit PoolOpened(number, msg.sender, jobFile, proposal);
    }

    /// @notice Pledges an amount, or what is missing if that is less. This contract needs an allowance for it.
    /// @dev A backer's pledges must add up to the smallest pledge, unless they fill the pool.
    function pledge(uint64 number, uint128 most) external nonReentrant returns (uint128 amount) {
        Pool storage pool = _requirePool(number);
        uint128 missing = pool.target - pool.pledged;
        if (missing == 0) revert PoolIsFull();
        if (block.timestamp >= pool.closesAt) revert PoolIsClosed(pool.closesAt);
        amount = uint128(Math.min(most, missing));
        Pledge storage own = _pledges[number][msg.sender];
        if (amount < missing && own.amount + amount < pool.minPledge) revert PledgeTooSmall(pool.minPledge);

        own.backer = msg.sender;
        own.amount += amount;
        pool.pledged += amount;
        _backers[number].add(msg.sender);
        emit Pledged(number, msg.sender, amount);

        uint256 balanceBefore = _token.balanceOf(address(pool.account));
        _token.safeTransferFrom(msg.sender, address(pool.account), amount);
        uint256 received = _token.balanceOf(address(pool.account)) - balanceBefore;
        if (received != amount) revert InexactTransfer(amount, received);
    }

    /// @notice The organizer posts the job of a full pool. A rejected job costs nothing, and can be posted again.
    function postJob(uint64 number) external nonReentrant returns (bytes32 job) {
        Pool storage pool = _requirePool(number);
        if (msg.sender != pool.organizer) revert NotOrganizer(pool.organizer);
        if (pool.pledged != pool.target) revert PoolIsNotFull(pool.target - pool.pledged);
        if (block.timestamp >= _postingEndsAt(pool)) revert PostingIsOver(_postingEndsAt(pool));
        (uint256 balance, ) = _collect(pool);
        if (!_isUnused(pool, balance)) revert PoolIsSpent();

        pool.notedAt = 0;
        // The earlier job's id is the salt, so that a second posting within the same second gets another id.
        job = pool.account.postJob(_startTerms(number), pool.job, pool.target);
        pool.job = job;
        emit PoolPosted(number, job);
    }

    /// @notice Closes the pool's job if it has stalled since the last note, and otherwise notes its steps.
    /// @dev Anybody may call it, once in three days. One function does both, so no new note can forestall a closing.
    function checkStall(uint64 number) external nonReentrant {
        Pool storage pool = _requirePool(number);
        bool hasNote = pool.notedAt != 0;
        if (hasNote && block.timestamp < pool.notedAt + STALL_PERIOD) revert NoteIsRecent(pool.notedAt + STALL_PERIOD);
        (, uint32 steps, ) = market.getProgress(pool.job);
        if (hasNote && (steps - pool.notedSteps) * STALL_DIVISOR < _terms[number].steps) {
            pool.account.closeJob(pool.job);
        } else {
            pool.notedAt = uint40(block.timestamp);
            pool.notedSteps = steps;
            emit StepsNoted(number, steps);
        }
    }

    /// @notice Returns the sender's pledge while the pool is not full, or its share of what a full pool has left.
    /// @dev A share is rounded down, and later shares get the difference. So nothing remains after the last backer.
    function refund(uint64 number) external nonReentrant returns (uint256 amount) {
        Pool storage pool = _requirePool(number);
        Pledge memory own = _pledges[number][msg.sender];
        if (own.amount == 0 || own.settled) revert NothingToRefund();
        if (pool.pledged != pool.target) {
            amount = own.amount;
            pool.pledged -= own.amount;
            delete _pledges[number][msg.sender];
            _backers[number].remove(msg.sender);
        } else {
            amount = _bookShare(pool, _pledges[number][msg.sender]);
        }
        emit PledgeRefunded(number, msg.sender, amount);
        if (amount != 0) pool.account.pay(msg.sender, amount);
    }

    /// @notice Returns a pool, the terms of its job, and the number of its backers.
    function getPool(uint64 number) external view returns (Pool memory pool, Terms memory terms, uint256 backers) {
        return (_requirePool(number), _terms[number], _backers[number].length());
    }

    /// @notice Returns a backer's pledge. It is all zero for an account that is no backer.
    function getPledge(uint64 number, address backer) external view returns (Pledge memory) {
        return _pledges[number][backer];
    }

    /// @notice Lists the pledges of a pool, from position `start` to before `end`.
    function listPledges(uint64 number, uint256 start, uint256 end) external view returns (Pledge[] memory pledges) {
        address[] memory backers = _backers[number].values(start, end);
        pledges = new Pledge[](backers.length);
        for (uint256 i = 0; i < backers.length; ++i) {
            pledges[i] = _pledges[number][backers[i]];
        }
    }

    /// @dev Books and returns what a full pool owes to a backer now. The shares are taken as if all advances were
    /// still in the pool, so an early refund changes nobody's total.
    function _bookShare(Pool storage pool, Pledge storage own) private returns (uint128 amount) {
        (uint256 balance, bool isFinal) = _collect(pool);
        uint40 until = _postingEndsAt(pool);
        if (block.timestamp < until && _isUnused(pool, balance)) revert PledgesAwaitPosting(until);
        uint128 share = Math.mulDiv(balance + pool.advanced, own.amount, pool.target - pool.settled).toUint128();
        amount = share - own.refunded;
        if (isFinal) {
            pool.advanced -= own.refunded;
            pool.settled += own.amount;
            own.settled = true;
        } else {
            if (amount == 0) revert NothingToRefund();
            pool.advanced += amount;
        }
        own.refunded = share;
    }

    /// @dev Brings back what the pool's job has left. Reverts while that job runs.
    /// @return balance The pool's balance.
    /// @return isFinal Whether nothing more can come back.
    function _collect(Pool storage pool) private returns (uint256 balance, bool isFinal) {
        isFinal = pool.job == 0 || pool.account.collect(pool.job);
        balance = _token.balanceOf(address(pool.account));
    }

    /// @dev Refuses a pool whose job the market would refuse, or that is reserved for some workers.
    function _validate(Pool storage pool, Terms memory terms) private view {
        Bounds memory bounds = IMarketViews(address(market)).bounds();
        bounds.maxAllowedWorkers = 0;
        terms.validate(bounds, market.minStake(), market.minDeposit());
        market.registry().requireGroup(terms.verifiers);
        JobTerms.requireWithin("closesAt", pool.closesAt, block.timestamp + 1, block.timestamp + bounds.maxDuration);
        JobTerms.requireWithin("minPledge", pool.minPledge, Math.ceilDiv(pool.target, MAX_PARTS), pool.target);
    }

    /// @dev Returns the terms of a job that is posted now.
    function _startTerms(uint64 number) private view returns (Terms memory terms) {
        terms = _terms[number];
        terms.deadline += uint40(block.timestamp);
    }

    /// @dev Whether a full pool has all its pledges, and no job of it was accepted. The balance alone does not tell,
    /// because a donation can replace what a job has spent.
    function _isUnused(Pool storage pool, uint256 balance) private view returns (bool) {
        if (pool.settled != 0 || balance < pool.target) return false;
        if (pool.job == 0) return true;
        (uint32 rounds, , ) = market.getProgress(pool.job);
        return rounds == 0;
    }

    function _postingEndsAt(Pool storage pool) private view returns (uint40) {
        return pool.closesAt + POSTING_PERIOD;
    }

    function _requirePool(uint64 number) private view returns (Pool storage pool) {
        pool = _pools[number];
        if (pool.organizer == address(0)) revert UnknownPool(number);
    }
}
