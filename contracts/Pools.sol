// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {SafeERC20} from "@openzeppelin/contracts/token/ERC20/utils/SafeERC20.sol";
import {EIP712} from "@openzeppelin/contracts/utils/cryptography/EIP712.sol";
import {SignatureChecker} from "@openzeppelin/contracts/utils/cryptography/SignatureChecker.sol";
import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {SafeCast} from "@openzeppelin/contracts/utils/math/SafeCast.sol";
import {ReentrancyGuardTransient} from "@openzeppelin/contracts/utils/ReentrancyGuardTransient.sol";
import {EnumerableSet} from "@openzeppelin/contracts/utils/structs/EnumerableSet.sol";
import {IMarketViews} from "./interfaces/IMarketViews.sol";
import {Job, JobStates} from "./libraries/JobStates.sol";
import {Bounds, JobTerms, Terms} from "./libraries/JobTerms.sol";
import {Market} from "./Market.sol";
import {PoolAccount} from "./PoolAccount.sol";

/// @title Pools
/// @notice Lets many backers pay for one run. It has no owner, and no person ever holds the pledges.
/// @dev The life of a pool:
/// 1. `open` fixes the job's terms, and creates the `PoolAccount` that holds the money. The target is the job's budget.
/// 2. Backers `pledge` until the closing time. While the pool is not full, `refund` returns a whole pledge.
/// 3. The organizer calls `postJob` on the full pool, and again after a rejection, for a day after it was filled.
/// 4. The organizer can close the job at the market. Anybody can close a stalled job with `checkStall`.
/// 5. If the job leaves money for more steps, the organizer has some days for `postSuccessor`. Step 4 follows.
/// 6. Once no job runs and none can be posted, `refund` returns each backer's share of what is left.
///    While any job has held or frozen pay, that is an advance, and the backer can call `refund` again.
/// Amounts are in the token's base units, and times are in seconds.
contract Pools is EIP712, ReentrancyGuardTransient {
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
        uint40 filledAt; // Or 0.
        bool hasRefunded; // Whether a backer has taken a share of the full pool. No job can be posted after that.
        bytes32[] jobs; // Oldest first. Only the last can lack its acceptance, and the next posting then replaces it.
    }

    /// @dev What a pool needs of a job's terms. `Market.getJob` has them too, but its gas grows with the slots.
    struct Posting {
        uint32 steps;
        address verifier;
        uint96 deposit;
    }

    struct Pledge {
        address backer;
        bool settled; // Whether the backer has got its final share of a full pool. It still counts as a backer.
        uint128 amount;
        uint128 refunded; // What the backer has got from a full pool so far.
    }

    bytes32 private constant APPROVAL_TYPEHASH = keccak256(
        "Approval(uint64 pool,bytes32 predecessor,address verifier,uint96 stake,uint96 deposit)"
    );
    uint256 private constant BPS = 10_000;
    uint256 private constant MAX_JOBS = 5;
    uint40 private constant POSTING_PERIOD = 1 days;
    uint40 private constant CONTINUING_PERIOD = 3 days;
    /// @dev This leaves two weeks to decide held pay, and ends well before the coordinator deletes the checkpoints.
    uint40 private constant MAX_CONTINUING_PERIOD = 17 days;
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
    mapping(bytes32 job => Posting) private _postings;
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
    error PledgesAwaitSuccessor(uint40 until);
    error NothingToContinue();
    error TermsChanged();
    error WrongSuccessorSteps(uint32 steps, uint32 most);
    error NotApproved(address owner);

    constructor(Market market_) EIP712("Sentinel Pools", "1") {
        market = market_;
        _token = market_.vault().token();
    }

    /// @notice Opens a pool for a job that any worker may join. The sender is its organizer.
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
        _validate(pool, terms);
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
        if (amount == missing) pool.filledAt = uint40(block.timestamp);
        _backers[number].add(msg.sender);
        emit Pledged(number, msg.sender, amount);

        uint256 balanceBefore = _token.balanceOf(address(pool.account));
        _token.safeTransferFrom(msg.sender, address(pool.account), amount);
        uint256 received = _token.balanceOf(address(pool.account)) - balanceBefore;
        if (received != amount) revert InexactTransfer(amount, received);
    }

    /// @notice The organizer posts the job of a full pool. A rejected job costs nothing, and can be posted again.
    function postJob(uint64 number) external nonReentrant returns (bytes32 job) {
        Pool storage pool = _requireOwnPool(number);
        if (pool.pledged != pool.target) revert PoolIsNotFull(pool.target - pool.pledged);
        if (block.timestamp >= _postingEndsAt(pool)) revert PostingIsOver(_postingEndsAt(pool));
        (uint256 balance, ) = _collect(pool);
        if (!_isUnused(pool, balance)) revert PoolIsSpent();
        return _post(number, _terms[number]);
    }

    /// @notice The organizer continues a job that has ended, with the pool's remaining money.
    /// @dev Only the verifier can read the job file, and so the verifier checks that the job continues the same run.
    /// @param terms The successor's terms, whose deadline counts from the posting.
    /// @param signature The `Approval` of the registry's owner. Only another verifier or stake needs it.
    function postSuccessor(
        uint64 number,
        Terms memory terms,
        bytes memory signature
    ) external nonReentrant returns (bytes32 job) {
        Pool storage pool = _requireOwnPool(number);
        (uint256 balance, ) = _collect(pool);
        Terms memory first = _terms[number];
        uint40 until = _continuingEndsAt(pool, first, balance);
        if (until == 0) revert NothingToContinue();
        if (block.timestamp >= until) revert PostingIsOver(until);

        if (_hashFixedTerms(terms) != _hashFixedTerms(first)) revert TermsChanged();
        JobTerms.requireWithin("deadline", terms.deadline, 1, first.deadline);
        // A short successor would pay the whole storage fee for a few steps. But with an exact number, any small
        // donation would void the organizer's job file.
        uint32 most = _affordableSteps(first, balance);
        if (terms.steps > most || terms.steps < Math.ceilDiv(most, 2)) revert WrongSuccessorSteps(terms.steps, most);
        _requireApproval(number, terms, signature);
        return _post(number, terms);
    }

    /// @notice Returns a pool's remaining money, and the steps that it buys. Reverts while a job of the pool runs.
    /// @dev Clients only simulate this call. It is no view, because it first brings back what the jobs have left.
    function quoteSuccessor(uint64 number) external nonReentrant returns (uint256 balance, uint32 steps) {
        (balance, ) = _collect(_requirePool(number));
        steps = _affordableSteps(_terms[number], balance);
    }

    /// @notice Closes the pool's newest job if it has stalled since the last note, and otherwise notes its steps.
    /// @dev Anybody may call it, once in three days. One function does both, so no new note can forestall a closing.
    function checkStall(uint64 number) external nonReentrant {
        Pool storage pool = _requirePool(number);
        bool hasNote = pool.notedAt != 0;
        if (hasNote && block.timestamp < pool.notedAt + STALL_PERIOD) revert NoteIsRecent(pool.notedAt + STALL_PERIOD);
        bytes32 job = _newestJob(pool);
        uint32 steps = _getJob(job).recordedSteps;
        if (hasNote && (steps - pool.notedSteps) * STALL_DIVISOR < _postings[job].steps) {
            pool.account.closeJob(job);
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
            amount = _bookShare(pool, _terms[number], _pledges[number][msg.sender]);
        }
        emit PledgeRefunded(number, msg.sender, amount);
        if (amount != 0) pool.account.pay(msg.sender, amount);
    }

    /// @notice Returns a pool, the terms of its first job, and the number of its backers.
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

    /// @dev The caller must have collected the earlier jobs, because this forgets one that was never accepted.
    function _post(uint64 number, Terms memory terms) private returns (bytes32 job) {
        Pool storage pool = _pools[number];
        // The earlier job's id is the salt, so that a second posting within the same second gets another id.
        bytes32 salt = _newestJob(pool);
        if (_countAccepted(pool) < pool.jobs.length) pool.jobs.pop();
        pool.notedAt = 0;
        terms.deadline += uint40(block.timestamp);
        job = pool.account.postJob(terms, salt, market.budgetOf(terms));
        pool.jobs.push(job);
        _postings[job] = Posting(terms.steps, terms.verifier, terms.deposit);
        emit PoolPosted(number, job);
    }

    /// @dev Books and returns what a full pool owes to a backer now. The shares are taken as if all advances were
    /// still in the pool, so an early refund changes nobody's total.
    function _bookShare(Pool storage pool, Terms memory first, Pledge storage own) private returns (uint128 amount) {
        (uint256 balance, bool isFinal) = _collect(pool);
        uint40 until = _postingEndsAt(pool);
        if (block.timestamp < until && _isUnused(pool, balance)) revert PledgesAwaitPosting(until);
        until = _continuingEndsAt(pool, first, balance);
        if (block.timestamp < until) revert PledgesAwaitSuccessor(until);
        // A late settlement must not allow a successor any more, which only the other backers would pay for.
        pool.hasRefunded = true;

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

    /// @dev Brings back what the pool's jobs have left. Reverts while one of them runs.
    /// @return balance The pool's balance.
    /// @return isFinal Whether nothing more can come back.
    function _collect(Pool storage pool) private returns (uint256 balance, bool isFinal) {
        isFinal = true;
        for (uint256 i = 0; i < pool.jobs.length; ++i) {
            bytes32 job = pool.jobs[i];
            if (_getJob(job).refunded) continue;
            market.refundJob(job);
            if (!_getJob(job).refunded) isFinal = false;
        }
        pool.account.collect();
        balance = _token.balanceOf(address(pool.account));
    }

    /// @dev Refuses a pool whose job the market would refuse, or that is reserved for some workers.
    function _validate(Pool storage pool, Terms memory terms) private view {
        Bounds memory bounds = IMarketViews(address(market)).bounds();
        bounds.maxAllowedWorkers = 0;
        terms.deadline += uint40(block.timestamp);
        terms.validate(bounds, market.minStake(), market.minDeposit());
        market.registry().requireAdmitted(terms.verifier);
        JobTerms.requireWithin("closesAt", pool.closesAt, block.timestamp + 1, block.timestamp + bounds.maxDuration);
        JobTerms.requireWithin("minPledge", pool.minPledge, Math.ceilDiv(pool.target, MAX_PARTS), pool.target);
    }

    /// @dev Without the owner's signature, an organizer could name its own verifier, and take the pool.
    function _requireApproval(uint64 number, Terms memory terms, bytes memory signature) private view {
        Pool storage pool = _pools[number];
        bytes32 predecessor = pool.jobs[_countAccepted(pool) - 1];
        Posting storage earlier = _postings[predecessor];
        bool isInherited = terms.verifier == earlier.verifier && terms.deposit == earlier.deposit;
        if (isInherited && _keepsStake(number, terms)) return;
        bytes memory security = abi.encode(terms.verifier, terms.stake, terms.deposit);
        bytes memory approval = bytes.concat(abi.encode(APPROVAL_TYPEHASH, number, predecessor), security);
        bytes32 digest = _hashTypedDataV4(keccak256(approval));
        address owner = market.registry().owner();
        if (!SignatureChecker.isValidSignatureNow(owner, digest, signature)) revert NotApproved(owner);
    }

    /// @dev The market caps the stake at a slot's pay, so a shorter job may have to lower it that far. It counts from
    /// the first job, or a short successor would lower the stake of a longer one after it.
    function _keepsStake(uint64 number, Terms memory terms) private view returns (bool) {
        uint256 proposed = _terms[number].stake;
        uint256 slotPay = terms.price * Math.ceilDiv(terms.steps, terms.replicas);
        return Math.min(proposed, slotPay) <= terms.stake && terms.stake <= proposed;
    }

    /// @dev Inverts `Market.budgetOf`, whose fee is rounded down. No donation buys more steps than the first job had.
    function _affordableSteps(Terms memory first, uint256 balance) private view returns (uint32) {
        uint256 payWithFee = Math.saturatingSub(balance, first.storageFee);
        uint256 pay = ((payWithFee + 1) * BPS - 1) / (BPS + market.coordinatorFeeBps());
        uint256 payForSteps = Math.saturatingSub(pay, first.startFee);
        uint256 payPerStep = uint256(first.price) * first.stages + first.verifierPrice;
        return uint32(Math.min(payForSteps / payPerStep, first.steps));
    }

    /// @dev Returns the time before which a successor can be posted, or 0. The jobs must have been collected.
    /// It counts from the newest accepted job, so rejected successors gain no time.
    function _continuingEndsAt(Pool storage pool, Terms memory first, uint256 balance) private view returns (uint40) {
        uint256 accepted = _countAccepted(pool);
        if (accepted == 0 || accepted == MAX_JOBS || pool.hasRefunded) return 0;
        Job memory job = _getJob(pool.jobs[accepted - 1]);
        // Recorded steps may be false, so only money decides. Held and frozen pay can still come back.
        uint256 undecided = uint256(first.price) * (job.payroll.steps.held + job.payroll.steps.frozen);
        bool buysSteps = _affordableSteps(first, balance + undecided) > 0;
        if (!buysSteps) return 0;
        uint40 latest = job.endsAt + MAX_CONTINUING_PERIOD;
        // While pay is held, the last settlement is still to come.
        if (job.payroll.steps.held != 0) return latest;
        uint40 settledAt = JobStates.later(job.endsAt, job.payroll.settledAt);
        return JobStates.earlier(settledAt + CONTINUING_PERIOD, latest);
    }

    /// @dev Whether a full pool has all its pledges, and no job of it was accepted. The balance alone does not tell,
    /// because a donation can replace what a job has spent.
    function _isUnused(Pool storage pool, uint256 balance) private view returns (bool) {
        return !pool.hasRefunded && balance >= pool.target && _countAccepted(pool) == 0;
    }

    function _countAccepted(Pool storage pool) private view returns (uint256 count) {
        count = pool.jobs.length;
        if (count != 0 && _getJob(_newestJob(pool)).rounds == 0) --count;
    }

    function _newestJob(Pool storage pool) private view returns (bytes32) {
        return pool.jobs.length == 0 ? bytes32(0) : pool.jobs[pool.jobs.length - 1];
    }

    function _getJob(bytes32 job) private view returns (Job memory) {
        return market.getProgress(job);
    }

    function _postingEndsAt(Pool storage pool) private view returns (uint40) {
        return pool.filledAt + POSTING_PERIOD;
    }

    function _requirePool(uint64 number) private view returns (Pool storage pool) {
        pool = _pools[number];
        if (pool.organizer == address(0)) revert UnknownPool(number);
    }

    function _requireOwnPool(uint64 number) private view returns (Pool storage pool) {
        pool = _requirePool(number);
        if (msg.sender != pool.organizer) revert NotOrganizer(pool.organizer);
    }

    /// @dev Hashes the terms that nobody can change for a successor.
    function _hashFixedTerms(Terms memory terms) private pure returns (bytes32) {
        bytes memory workers = abi.encode(terms.stages, terms.replicas, terms.allowedWorkers);
        return keccak256(abi.encode(workers, terms.price, terms.verifierPrice, terms.startFee, terms.storageFee));
    }
}
