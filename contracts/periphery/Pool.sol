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
import {JobStates} from "../core/libraries/JobStates.sol";
import {JobTerms} from "../core/libraries/JobTerms.sol";
import {IMarket} from "../interfaces/IMarket.sol";
import {IPool} from "../interfaces/IPool.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {Job, Terms} from "../interfaces/Types.sol";

/// @title Pool
/// @notice Lets many backers pay for one run. See `IPool`.
contract Pool is IPool, EIP712, ReentrancyGuardTransient {
    using EnumerableSet for EnumerableSet.AddressSet;
    using SafeCast for uint256;
    using SafeERC20 for IERC20;

    bytes32 private constant APPROVAL_TYPEHASH = keccak256(
        "Approval(bytes32 predecessor,address verifier,uint96 stake,uint96 deposit)"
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

    IMarket public immutable market;
    address private immutable _factory;
    IStakeVault private immutable _vault;
    IERC20 private immutable _token;

    State private _state;
    Terms private _terms;
    EnumerableSet.AddressSet private _backers;
    mapping(address backer => Pledge) private _pledges;

    /// @dev The factory deploys this code once. Its clones share the immutables, and each has its own EIP-712 domain.
    constructor(IMarket market_) EIP712("Sentinel Pool", "1") {
        market = market_;
        _factory = msg.sender;
        _vault = market_.vault();
        _token = _vault.token();
    }

    /// @inheritdoc IPool
    function initialize(address organizer, Terms memory terms, uint40 closesAt, uint128 minPledge) external {
        if (msg.sender != _factory) revert NotFactory(msg.sender);
        _terms = terms;
        _state.closesAt = closesAt;
        _state.openedBlock = uint48(block.number);
        _state.organizer = organizer;
        _state.target = market.budgetOf(terms);
        _state.minPledge = minPledge;
        _vault.setHotKey(organizer, 0);
    }

    /// @inheritdoc IPool
    function pledge(uint128 most) external nonReentrant returns (uint128 amount) {
        uint128 missing = _state.target - _state.pledged;
        if (missing == 0) revert PoolIsFull();
        if (block.timestamp >= _state.closesAt) revert PoolIsClosed(_state.closesAt);
        amount = uint128(Math.min(most, missing));
        Pledge storage own = _pledges[msg.sender];
        if (amount < missing && own.amount + amount < _state.minPledge) revert PledgeTooSmall(_state.minPledge);

        own.backer = msg.sender;
        own.amount += amount;
        _state.pledged += amount;
        if (amount == missing) _state.filledAt = uint40(block.timestamp);
        _backers.add(msg.sender);
        emit Pledged(msg.sender, amount);

        uint256 balanceBefore = _token.balanceOf(address(this));
        _token.safeTransferFrom(msg.sender, address(this), amount);
        uint256 received = _token.balanceOf(address(this)) - balanceBefore;
        if (received != amount) revert InexactTransfer(amount, received);
    }

    /// @inheritdoc IPool
    function postJob() external nonReentrant returns (bytes32 job) {
        _requireOrganizer();
        if (_state.pledged != _state.target) revert PoolIsNotFull(_state.target - _state.pledged);
        if (block.timestamp >= _postingEndsAt()) revert PostingIsOver(_postingEndsAt());
        (uint256 balance, ) = _collect();
        if (!_isUnused(balance)) revert PoolIsSpent();
        return _post(_terms);
    }

    /// @inheritdoc IPool
    function postSuccessor(Terms memory terms, bytes memory signature) external nonReentrant returns (bytes32 job) {
        _requireOrganizer();
        (uint256 balance, ) = _collect();
        Terms memory first = _terms;
        uint40 until = _continuingEndsAt(first, balance);
        if (until == 0) revert NothingToContinue();
        if (block.timestamp >= until) revert PostingIsOver(until);

        if (_hashFixedTerms(terms) != _hashFixedTerms(first)) revert TermsChanged();
        JobTerms.requireWithin("deadline", terms.deadline, 1, first.deadline);
        // A short successor would pay the whole storage fee for a few steps. But with an exact number, any small
        // donation would void the organizer's job file.
        uint32 most = _affordableSteps(first, balance);
        if (terms.steps > most || terms.steps < Math.ceilDiv(most, 2)) revert WrongSuccessorSteps(terms.steps, most);
        _requireApproval(terms, signature);
        return _post(terms);
    }

    /// @inheritdoc IPool
    function quoteSuccessor() external nonReentrant returns (uint256 balance, uint32 steps) {
        (balance, ) = _collect();
        steps = _affordableSteps(_terms, balance);
    }

    /// @inheritdoc IPool
    function checkStall() external nonReentrant {
        bool hasNote = _state.notedAt != 0;
        uint40 until = _state.notedAt + STALL_PERIOD;
        if (hasNote && block.timestamp < until) revert NoteIsRecent(until);
        bytes32 job = _newestJob();
        uint32 steps = market.getJob(job).recordedSteps;
        if (hasNote && (steps - _state.notedSteps) * STALL_DIVISOR < market.getTerms(job).steps) {
            market.closeJob(job);
        } else {
            _state.notedAt = uint40(block.timestamp);
            _state.notedSteps = steps;
            emit StepsNoted(steps);
        }
    }

    /// @inheritdoc IPool
    function refund() external nonReentrant returns (uint256 amount) {
        Pledge memory own = _pledges[msg.sender];
        if (own.amount == 0 || own.settled) revert NothingToRefund();
        if (_state.pledged != _state.target) {
            amount = own.amount;
            _state.pledged -= own.amount;
            delete _pledges[msg.sender];
            _backers.remove(msg.sender);
        } else {
            amount = _bookShare(_terms, _pledges[msg.sender]);
        }
        emit PledgeRefunded(msg.sender, amount);
        if (amount != 0) _token.safeTransfer(msg.sender, amount);
    }

    /// @inheritdoc IPool
    function getPool() external view returns (State memory state, Terms memory terms, uint256 backers) {
        return (_state, _terms, _backers.length());
    }

    /// @inheritdoc IPool
    function getPledge(address backer) external view returns (Pledge memory) {
        return _pledges[backer];
    }

    /// @inheritdoc IPool
    function listPledges(uint256 start, uint256 end) external view returns (Pledge[] memory pledges) {
        address[] memory backers = _backers.values(start, end);
        pledges = new Pledge[](backers.length);
        for (uint256 i = 0; i < backers.length; ++i) {
            pledges[i] = _pledges[backers[i]];
        }
    }

    /// @dev The caller must have collected the earlier jobs, because this forgets one that was never accepted.
    function _post(Terms memory terms) private returns (bytes32 job) {
        // The earlier job's id is the salt, so that a second posting within the same second gets another id.
        bytes32 salt = _newestJob();
        if (_countAccepted() < _state.jobs.length) _state.jobs.pop();
        _state.notedAt = 0;
        terms.deadline += uint40(block.timestamp);
        _token.forceApprove(address(_vault), market.budgetOf(terms));
        job = market.postJob(terms, salt);
        _state.jobs.push(job);
        emit PoolPosted(job);
    }

    /// @dev Books and returns what a full pool owes to a backer now. The shares are taken as if all advances were
    /// still in the pool, so an early refund changes nobody's total.
    function _bookShare(Terms memory first, Pledge storage own) private returns (uint128 amount) {
        (uint256 balance, bool isFinal) = _collect();
        uint40 until = _postingEndsAt();
        if (block.timestamp < until && _isUnused(balance)) revert PledgesAwaitPosting(until);
        until = _continuingEndsAt(first, balance);
        if (block.timestamp < until) revert PledgesAwaitSuccessor(until);
        // A late settlement must not allow a successor any more, which only the other backers would pay for.
        _state.hasRefunded = true;

        uint128 share = Math.mulDiv(balance + _state.advanced, own.amount, _state.target - _state.settled).toUint128();
        amount = share - own.refunded;
        if (isFinal) {
            _state.advanced -= own.refunded;
            _state.settled += own.amount;
            own.settled = true;
        } else {
            if (amount == 0) revert NothingToRefund();
            _state.advanced += amount;
        }
        own.refunded = share;
    }

    /// @dev Brings back what the pool's jobs have left. Reverts while one of them runs.
    /// @return balance The pool's balance.
    /// @return isFinal Whether nothing more can come back.
    function _collect() private returns (uint256 balance, bool isFinal) {
        isFinal = true;
        for (uint256 i = 0; i < _state.jobs.length; ++i) {
            bytes32 job = _state.jobs[i];
            if (market.getJob(job).refunded) continue;
            market.refundJob(job);
            if (!market.getJob(job).refunded) isFinal = false;
        }
        // The organizer may have withdrawn the refunds already.
        (IStakeVault.Account memory account, ) = _vault.getAccount(address(this));
        if (account.balance != 0) _vault.withdraw(address(this));
        balance = _token.balanceOf(address(this));
    }

    /// @dev Without the owner's signature, an organizer could name its own verifier, and take the pool.
    function _requireApproval(Terms memory terms, bytes memory signature) private view {
        bytes32 predecessor = _state.jobs[_countAccepted() - 1];
        Terms memory earlier = market.getTerms(predecessor);
        bool isInherited = terms.verifier == earlier.verifier && terms.deposit == earlier.deposit;
        if (isInherited && _keepsStake(terms)) return;
        bytes memory approval = abi.encode(APPROVAL_TYPEHASH, predecessor, terms.verifier, terms.stake, terms.deposit);
        bytes32 digest = _hashTypedDataV4(keccak256(approval));
        address owner = market.registry().owner();
        if (!SignatureChecker.isValidSignatureNow(owner, digest, signature)) revert NotApproved(owner);
    }

    /// @dev The market caps the stake at a slot's pay, so a shorter job may have to lower it that far. It counts from
    /// the first job, or a short successor would lower the stake of a longer one after it.
    function _keepsStake(Terms memory terms) private view returns (bool) {
        uint256 proposed = _terms.stake;
        uint256 slotPay = terms.price * Math.ceilDiv(terms.steps, terms.replicas);
        return Math.min(proposed, slotPay) <= terms.stake && terms.stake <= proposed;
    }

    /// @dev Inverts `IMarket.budgetOf`, whose fee is rounded down. No donation buys more steps than the first job had.
    function _affordableSteps(Terms memory first, uint256 balance) private view returns (uint32) {
        uint256 payWithFee = Math.saturatingSub(balance, first.storageFee);
        uint256 pay = ((payWithFee + 1) * BPS - 1) / (BPS + market.coordinatorFeeBps());
        uint256 payForSteps = Math.saturatingSub(pay, first.startFee);
        uint256 payPerStep = uint256(first.price) * first.stages + first.verifierPrice;
        return uint32(Math.min(payForSteps / payPerStep, first.steps));
    }

    /// @dev Returns the time before which a successor can be posted, or 0. The jobs must have been collected.
    /// It counts from the newest accepted job, so rejected successors gain no time.
    function _continuingEndsAt(Terms memory first, uint256 balance) private view returns (uint40) {
        uint256 accepted = _countAccepted();
        if (accepted == 0 || accepted == MAX_JOBS || _state.hasRefunded) return 0;
        Job memory job = market.getJob(_state.jobs[accepted - 1]);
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
    function _isUnused(uint256 balance) private view returns (bool) {
        return !_state.hasRefunded && balance >= _state.target && _countAccepted() == 0;
    }

    function _countAccepted() private view returns (uint256 count) {
        count = _state.jobs.length;
        if (count != 0 && market.getJob(_newestJob()).rounds == 0) --count;
    }

    function _newestJob() private view returns (bytes32) {
        return _state.jobs.length == 0 ? bytes32(0) : _state.jobs[_state.jobs.length - 1];
    }

    function _postingEndsAt() private view returns (uint40) {
        return _state.filledAt + POSTING_PERIOD;
    }

    function _requireOrganizer() private view {
        if (msg.sender != _state.organizer) revert NotOrganizer(_state.organizer);
    }

    /// @dev Hashes the terms that nobody can change for a successor.
    function _hashFixedTerms(Terms memory terms) private pure returns (bytes32) {
        bytes memory workers = abi.encode(terms.stages, terms.replicas, terms.allowedWorkers);
        return keccak256(abi.encode(workers, terms.price, terms.verifierPrice, terms.startFee, terms.storageFee));
    }
}
